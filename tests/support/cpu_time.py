"""A pytest plugin that records what each test costs, marks the costliest ones, and starts the costly files first.

Unlike the wall time, CPU time hardly depends on the load.

With `TEST_CPU_REPORT=FILE`, each test appends a line with three numbers, its tier and its ID. The numbers are the CPU
seconds in all, the part of the children that have ended, and the wall seconds. A shared fixture or an import counts for
its first user. Lines that begin with `#` say why the fork server refused a process.

    PYTHONPATH=tests python -P -m support.cpu_time FILE

sums such a report, and writes `RECORD`, which orders the files, and `COSTLY`. `make test-costs` does both steps.
"""

import os
import sys
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from support.speed import COSTLY

REPORT = os.environ.get("TEST_CPU_REPORT") and Path(os.environ["TEST_CPU_REPORT"]).resolve()
if REPORT:
    os.environ["TEST_CPU_REPORT"] = str(REPORT)  # the fork server may start in another folder
IS_NESTED = "PYTEST_CURRENT_TEST" in os.environ
"""A test has started this pytest, and already counts its time."""
RECORD = Path(__file__).parents[1] / "cpu_seconds.txt"
TIERS = ("quick", "long")
HEADER = "# CPU seconds of each file's tests without and with the mark `long`. `make test-costs` writes this file.\n"
COSTLY_HEADER = (
    "# Tests that `make test` leaves to `make long`, unless they are `slow`. `make test-costs` writes this file.\n"
)
COSTLY_SHARE = 0.8
"""The costly tests take this share of the wall time of all tests without the mark `long`."""


def file_of(test_id):
    return test_id.partition("::")[0]


def function_of(test_id):
    return test_id.partition("[")[0]


def tier_of(item):
    if item.get_closest_marker("soak"):
        return "soak"
    return "long" if item.get_closest_marker("long") or item.nodeid.startswith("tests/gpu/") else "quick"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    before = os.times()
    result = yield
    if REPORT and not IS_NESTED:
        *cpu, wall = (end - start for start, end in zip(before, os.times(), strict=True))
        with REPORT.open("a", encoding="utf-8") as file:
            file.write(f"{sum(cpu):.2f} {sum(cpu[2:]):.2f} {wall:.2f} {tier_of(item)} {item.nodeid}\n")
    return result


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    mark_costly(items)  # before pytest selects by marks
    yield
    start_with_costly_files(items)


def data_lines(path):
    return [line for line in path.read_text(encoding="utf-8").splitlines() if not line.startswith("#")]


def write_record(report, record=RECORD):
    """Replace the record with the sums of a report."""
    seconds = defaultdict(Counter)
    for line in data_lines(report):
        cpu, _, _, tier, test_id = line.split(" ", 4)
        if tier in TIERS:
            seconds[file_of(test_id)][tier] += float(cpu)
    totals = " and ".join(f"{sum(cost[tier] for cost in seconds.values()):.0f}" for tier in TIERS)
    lines = ["".join(f"{seconds[name][tier]:6.1f} " for tier in TIERS) + f" {name}\n" for name in sorted(seconds)]
    record.write_text(f"{HEADER}# In all: {totals}.\n{''.join(lines)}", encoding="utf-8")


def read_record(record=RECORD):
    """Return the CPU seconds by file and tier."""
    rows = (line.split(maxsplit=len(TIERS)) for line in data_lines(record))
    return {(name, tier): float(cpu) for *costs, name in rows for tier, cpu in zip(TIERS, costs, strict=True)}


def write_costly(report, costly=COSTLY):
    """List the costliest test functions of a report, each with all of its variants."""
    seconds = Counter()
    for line in data_lines(report):
        _, _, wall, tier, test_id = line.split(" ", 4)
        if tier == "quick":
            seconds[function_of(test_id)] += float(wall)
    names, missing = [], COSTLY_SHARE * seconds.total()
    for name, wall in seconds.most_common():
        if missing > 0:
            names.append(name)
            missing -= wall
    costly.write_text(COSTLY_HEADER + "".join(f"{name}\n" for name in sorted(names)), encoding="utf-8")


def mark_costly(items, costly=COSTLY):
    """A new or renamed test is not listed, so `make test` runs it."""
    names = set(data_lines(costly))
    for item in items:
        if function_of(item.nodeid) in names and not item.get_closest_marker("slow"):
            item.add_marker("costly")


def start_with_costly_files(items, record=RECORD):
    """Sort files by the cost of their selected tiers, so that no core idles while the last file runs.

    A file that the record lacks may be costly, and comes first. Files within a second keep their random order.
    """
    recorded, seconds = read_record(record), Counter()
    for name, tier in {(file_of(item.nodeid), tier_of(item)) for item in items}:
        seconds[name] += recorded.get((name, tier), float("inf")) if tier in TIERS else 0
    items.sort(key=lambda item: -round(seconds[file_of(item.nodeid)], 0))


if __name__ == "__main__":
    write_record(Path(sys.argv[1]))
    write_costly(Path(sys.argv[1]))
