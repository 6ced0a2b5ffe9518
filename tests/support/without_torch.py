"""A pytest plugin for an environment without torch: leave out each test that imports a library that is not there."""

import pytest

ABSENT = {
    "accelerate", "datasets", "huggingface_hub", "lightning", "opacus", "peft", "tokenizers", "torch", "transformers",
    "trl",
}  # fmt: skip
"""torch and the libraries for it. Any other missing module is a failure."""
CATEGORY = "need torch"


def needs_torch(error):
    while error is not None:
        if isinstance(error, ModuleNotFoundError) and (error.name or "").partition(".")[0] in ABSENT:
            return True
        error = error.__cause__ or error.__context__
    return False


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    if report.failed and needs_torch(report.call.excinfo.value):
        return pytest.CollectReport(collector.nodeid, "passed", None, [])
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.excinfo and needs_torch(call.excinfo.value):
        report.outcome, report.longrepr, report.needs_torch = "skipped", (str(item.path), 0, CATEGORY), True
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report):
    return (CATEGORY, "t", CATEGORY) if getattr(report, "needs_torch", False) else None
