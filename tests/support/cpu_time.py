"""A pytest plugin that records what each test costs. Unlike the wall time, CPU time hardly depends on the load.

With `TEST_CPU_REPORT=FILE`, each test appends a line with three numbers and its ID: the CPU seconds in all, the part
of the children that have ended, and the wall seconds. A shared fixture or an import counts for its first user.
Lines that begin with `#` say why the fork server refused a process.
"""

import os
from pathlib import Path

import pytest

REPORT = os.environ.get("TEST_CPU_REPORT") and Path(os.environ["TEST_CPU_REPORT"]).resolve()
if REPORT:
    os.environ["TEST_CPU_REPORT"] = str(REPORT)  # the fork server may start in another folder


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    before = os.times()
    result = yield
    if REPORT:
        *cpu, wall = (end - start for start, end in zip(before, os.times(), strict=True))
        with REPORT.open("a", encoding="utf-8") as file:
            file.write(f"{sum(cpu):.2f} {sum(cpu[2:]):.2f} {wall:.2f} {item.nodeid}\n")
    return result
