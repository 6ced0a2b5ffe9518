"""A pytest plugin that lets `make soak` stop at any time, and continue later.

With `--resume FILE`, each test appends its outcome, its seconds and its ID. Those that have passed are left out. The
others run cheapest first, judged by their timeouts. A test that has failed runs last, so that it holds up no other.
"""

from pathlib import Path

import pytest

from support.speed import timeout_seconds


def pytest_addoption(parser):
    parser.addoption("--resume", type=Path, metavar="FILE", help="record outcomes here, and omit the passed tests")


def pytest_configure(config):
    if path := config.getoption("resume"):
        config.pluginmanager.register(Record(path.resolve(), is_writer=not hasattr(config, "workerinput")))


class Record:
    def __init__(self, path, is_writer):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        lines = (line.split(" ", 2) for line in path.read_text(encoding="utf-8").splitlines())
        self.path, self.outcomes = path, {words[-1]: words[0] for words in lines}
        self.reports = {}
        self.is_writer = is_writer  # with `-n`, the main process gets every report too

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(self, config, items):
        declared = {item: timeout_seconds(item) for item in items if item.get_closest_marker("timeout")}
        yield
        passed = [item for item in items if self.outcomes.get(item.nodeid) == "passed"]
        config.hook.pytest_deselected(items=passed)
        rest = (item for item in items if self.outcomes.get(item.nodeid) != "passed")
        items[:] = sorted(rest, key=lambda item: (item.nodeid in self.outcomes, declared.get(item, 0), item.path))

    def pytest_runtest_logreport(self, report):
        if not self.is_writer:
            return
        self.reports.setdefault(report.nodeid, []).append(report)
        if report.when == "teardown":
            reports = self.reports.pop(report.nodeid)
            outcome = next((one.outcome for one in reports if not one.passed), "passed")
            with self.path.open("a", encoding="utf-8") as file:
                file.write(f"{outcome} {sum(one.duration for one in reports):.0f} {report.nodeid}\n")

    def pytest_sessionfinish(self, session):
        if "passed" in self.outcomes.values() and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
