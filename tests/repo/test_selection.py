"""`make test` and `make long` leave out only the files that have no test for them."""

import os
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest
from _pytest.mark.expression import Expression

from support import cpu_time, speed


def is_left_out(path, selection):
    return speed.needs_no_import(path, SimpleNamespace(option=SimpleNamespace(markexpr=selection)))


@pytest.mark.parametrize(
    ("text", "in_quick", "in_long"),
    [
        ("def test_one(): ...", True, False),
        ("@pytest.mark.long\ndef test_one(): ...", True, True),
        ("pytestmark = pytest.mark.slow\n\n@pytest.mark.long\ndef test_one(): ...", True, True),
        ("pytestmark = [pytest.mark.slow]  # not pytest.mark.long", True, True),
        ("pytestmark = [pytest.mark.parametrize('n', [1, pytest.param(2, marks=pytest.mark.long)])]", True, True),
        ("class TestSome:\n    pytestmark = pytest.mark.long", True, True),
        ("pytestmark = pytest.mark.long", False, True),
        ("pytestmark = [\n    needs_linux,\n    pytest.mark.long,\n]", False, True),
        ("pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]", False, False),
    ],
)
def test_a_file_is_imported_wherever_it_may_have_a_test(text, in_quick, in_long, tmp_path, project):
    (path := tmp_path / "test_some.py").write_text(text)
    options = project["tool"]["pytest"]["ini_options"]["addopts"]
    assert is_left_out(path, options[options.index("-m") + 1]) != in_quick
    assert is_left_out(path, speed.MAKE_TEST) != in_quick
    assert is_left_out(path, speed.MAKE_LONG) != in_long
    assert not is_left_out(path, "not soak")


def test_make_long_imports_every_file_with_a_costly_test(root):
    paths = {root / cpu_time.file_of(name) for name in cpu_time.data_lines(speed.COSTLY)}
    assert paths
    assert not [path for path in paths if path.exists() and is_left_out(path, speed.MAKE_LONG)]


@pytest.mark.parametrize("marks", [(), ("slow",), ("costly",), ("long",), ("long", "costly")])
def test_either_make_test_or_make_long_selects_a_test(root, marks):
    selections = re.findall(r"(?m)^\w+_MARKS := (.*)", (root / "Makefile").read_text())
    assert selections == [speed.MAKE_TEST, speed.MAKE_LONG]
    assert sum(Expression.compile(one).evaluate(marks.__contains__) for one in selections) == 1


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.in_ci("1", "3")
def test_only_the_variants_that_in_ci_omits_are_soak_tests(request, number):
    assert bool(request.node.get_closest_marker("soak")) == (number == 2)


def test_in_ci_refuses_an_unknown_variant():
    mark = pytest.mark.in_ci("renamed")
    item = SimpleNamespace(get_closest_marker=lambda _: mark, callspec=SimpleNamespace(id="a"), originalname="test_one")
    with pytest.raises(pytest.UsageError, match=r"test_one has no variant \['renamed'\]"):
        speed.move_variants_to_soak([item])


COMPILE_FIRST = """
from _pytest.assertion import rewrite
from support import speed

def pytest_collection(session):
    for number in range(2):
        session.config.workerinput = {"workerid": f"gw{number}", "workercount": 2}
        speed.compile_a_share(session.config)
    del session.config.workerinput, rewrite._rewrite_test
"""


def test_pytest_uses_the_shared_bytecode_and_still_explains_a_failure(tmp_path, root):
    (tmp_path / "conftest.py").write_text(COMPILE_FIRST)
    for word in ("a", "bb", "ccc"):
        (tmp_path / f"test_{word}.py").write_text(f"def test_length():\n    assert len({word!r}) < 3\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "PYTHON"))}
    environment |= {"PYTHONPATH": str(root / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-P", "-m", "pytest", "-q"]
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    assert "1 failed, 2 passed" in output
    assert "where 3 = len('ccc')" in output
