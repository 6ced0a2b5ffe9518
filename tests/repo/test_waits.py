"""Tests wait with `support.wait` alone, so that there is one limit and nothing sleeps to synchronise."""

import ast
import re

import pytest

from support.source import nodes_of

OWN_LIMIT = re.compile(r"(WAIT|RUN|START|END)_SECONDS")
REAL_CLOCKS = {"time.monotonic()", "time.perf_counter()", "time.time()", "SystemClock().now()"}
SUSPECT = r"sleep|Event\(\)\s*\.wait|TimeoutExpired|(WAIT|RUN|START|END)_SECONDS|\(\)[\s)]*\+"
"""Text without which none of the checks below can find anything."""


def is_sleep(node):
    if not isinstance(node, ast.Call):
        return False
    function = node.func
    if isinstance(function, ast.Name):
        return function.id == "sleep"
    if not isinstance(function, ast.Attribute) or function.attr not in {"sleep", "wait"}:
        return False
    return ast.unparse(function) in {"time.sleep", "asyncio.sleep", "threading.Event().wait", "Event().wait"}


def is_own_limit(node):
    return isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and bool(OWN_LIMIT.fullmatch(node.id))


def is_deadline(node):
    """Find the sum of a real clock and a duration, or of anything and the shared limit, that is kept in a variable."""
    if not (isinstance(node, ast.Assign) and isinstance(node.value, ast.BinOp) and isinstance(node.value.op, ast.Add)):
        return False
    return ast.unparse(node.value.left) in REAL_CLOCKS or ast.unparse(node.value.right) == "WAIT_SECONDS"


def is_polling_by_timeout(node):
    """Find a loop that sleeps by letting the wait for a process expire."""
    if not isinstance(node, ast.For | ast.While):
        return False
    return any(isinstance(part, ast.Attribute) and part.attr == "TimeoutExpired" for part in ast.walk(node))


def own_waits(text):
    checks = (is_sleep, is_own_limit, is_deadline, is_polling_by_timeout)
    kinds = (ast.Call, ast.Name, ast.Assign, ast.For, ast.While)
    nodes = (node for node in nodes_of(text, containing=SUSPECT) if isinstance(node, kinds))
    return [node.lineno for node in nodes if any(check(node) for check in checks)]


@pytest.mark.parametrize(
    "code",
    [
        "time.sleep(1)",
        "threading.Event().wait(0.1)",
        "WAIT_SECONDS: Final = 30",
        "deadline = time.monotonic() + 60",
        "deadline = clock.now() + WAIT_SECONDS",
        "while not done():\n with suppress(subprocess.TimeoutExpired):\n  process.wait(0.1)",
    ],
)
def test_a_home_made_wait_is_found(code):
    assert own_waits(code) == [1]


def test_no_test_has_a_wait_of_its_own(root):
    tests = sorted(set((root / "tests").rglob("*.py")) - {root / "tests/support/wait.py"})
    found = [f"{path.relative_to(root)}:{line}" for path in tests for line in own_waits(path.read_text("utf-8"))]
    assert found == [], "use `until`, `WAIT_SECONDS` or `time_limit` of support.wait"
