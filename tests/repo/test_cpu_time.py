"""The record of CPU time is the sum of a report, and orders the files."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from support import cpu_time

REPORT = """\
1.00 0.00 9.00 quick tests/test_a.py::test_one[with a space::and colons]
# cold start because of LC_ALL: ['isles', 'up']
2.25 2.00 9.00 quick tests/test_a.py::test_two
30.00 0.00 9.00 long tests/test_a.py::test_three
900.00 0.00 9.00 soak tests/test_a.py::test_four
8.00 0.00 9.00 quick tests/test_b.py::test_one
1.00 0.00 9.00 long tests/test_b.py::test_two
0.10 0.00 9.00 quick tests/test_c.py::test_one
0.30 0.00 9.00 quick tests/test_d.py::test_one
"""


@pytest.fixture
def record(tmp_path):
    (tmp_path / "report").write_text(REPORT)
    cpu_time.write_record(tmp_path / "report", tmp_path / "record")
    return tmp_path / "record"


def test_the_record_sums_each_files_quick_and_long_tests(record):
    seconds = cpu_time.read_record(record)
    assert [seconds["tests/test_a.py", tier] for tier in ("quick", "long")] == [3.2, 30.0]
    assert "# In all: 12 and 31.\n" in record.read_text()


@pytest.mark.parametrize(("marks", "order"), [([None], "nbbacd"), (["long"], "nabbcd"), (["soak"], "cbbdan")])
def test_files_start_by_the_cost_of_the_selected_tests_and_new_files_first(record, marks, order):
    items = [
        SimpleNamespace(nodeid=f"tests/test_{name}.py::test", name=name, get_closest_marker=marks.count)
        for name in "cbbdan"
    ]
    cpu_time.start_with_costly_files(items, record)
    assert "".join(item.name for item in items) == order


def test_the_functions_that_take_most_of_the_time_are_costly_unless_they_are_slow(tmp_path):
    seconds = {"variants[1]": 20, "variants[2]": 20, "basic": 42, "cheap": 15, "cheapest": 3}
    lines = [f"0.00 0.00 {wall} quick test_a.py::{name}\n" for name, wall in seconds.items()]
    (tmp_path / "report").write_text("".join(lines) + "0.00 0.00 900 long test_a.py::server\n")
    cpu_time.write_costly(tmp_path / "report", tmp_path / "costly")
    assert cpu_time.data_lines(tmp_path / "costly") == ["test_a.py::basic", "test_a.py::variants"]

    marks = {"variants[3]": [], "basic": ["slow"], "cheap": [], "new": []}
    items = [
        SimpleNamespace(nodeid=f"test_a.py::{name}", get_closest_marker=its.count, add_marker=its.append)
        for name, its in marks.items()
    ]
    cpu_time.mark_costly(items, tmp_path / "costly")
    assert list(marks.values()) == [["costly"], ["slow"], [], []]


def test_the_report_counts_a_tests_children(tmp_path, root):
    busy = "import time\nwhile time.process_time() < 0.1: pass"
    (tmp_path / "test_busy.py").write_text(
        f"import subprocess, sys\ndef test_child(): subprocess.run([sys.executable, '-c', {busy!r}], check=True)"
    )
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "PYTHON"))}
    environment |= {"PYTHONPATH": str(root / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TEST_CPU_REPORT": "out"}
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "support.cpu_time"]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    total, children, _, *test = (tmp_path / "out").read_text().split()
    assert test == ["quick", "test_busy.py::test_child"]
    assert float(total) >= float(children) >= 0.08  # the clock has ticks of 0.01 s
