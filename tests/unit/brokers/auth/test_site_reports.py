"""Permissions and storage limits for the sites' validation reports."""

import pytest
from pydantic import ValidationError

from isles.brokers.core.site_reports import HISTORY_SECONDS_MIN
from isles.proto.messages import METRICS_MAX, AskStatus, Done, Leave, PrivacyReport, Progress, Report
from isles.proto.observability.validation import SITE_REPORT_NAME
from isles.proto.run.features import PRIVATE_SITES

STEPPING = Progress(steps=5, tokens=50, step_seconds=0.1)


@pytest.fixture
def join(empty_broker, join_as, first_init, initialise):
    """Start a run with sites. Return a function that joins a worker with the key of site us-1 (u) or eu-1 (e)."""
    first_init.__dict__["run_record"] = first_init.run_record.model_copy(update={"features": (PRIVATE_SITES,)})
    initialise(join_as("a", "operator", "founder"))
    return lambda letter, name, **fields: join_as(letter, "worker", name, **fields)


def report(loss=1.0, **fields):
    return Report(**{"name": "", "value": 0.0, "versions": {0: 0, 1: 0}, "metrics": {"loss": loss}, **fields})


def losses(client):
    return {site.site: site.validation and site.validation.value for site in client.ask(AskStatus()).sites}


def test_a_report_is_filed_under_the_key_whatever_the_worker_calls_itself_or_the_report(join):
    join("e", "eu-0").ask(report(2.0))
    worker = join("u", "evaluator", region="eu-1")
    assert isinstance(worker.ask(report(0.1, name="validation_loss", value=9.0, tokens=1e9)), Done)
    assert losses(worker) == {"eu-1": 2.0, "us-1": 0.1}
    stored = worker.ask(AskStatus()).reports[-1]
    assert (stored.name, stored.site, stored.value, stored.tokens) == (SITE_REPORT_NAME, "us-1", 0.1, 0)


def test_a_worker_key_cannot_join_as_the_evaluator(join, join_as):
    client = join_as("u", "evaluator", "evaluator")
    assert not isinstance(client.ask(report(name="validation_loss")), Done)
    assert not join("e", "eu-0").ask(AskStatus()).reports


def test_an_operator_cannot_report_for_a_site(join, join_as):
    worker = join("u", "us-0")
    join_as("a", "operator", "us-1").ask(report(name=SITE_REPORT_NAME))
    assert losses(worker) == {"us-1": None}
    assert not any(stored.site for stored in worker.ask(AskStatus()).reports)


@pytest.fixture
def join_shared(empty_broker, join_as, first_init, initialise):
    """Return a function that starts a run without sites, and joins two workers."""

    def start(task=""):
        first_init.__dict__["run_record"] = first_init.run_record.model_copy(update={"task": task})
        initialise(join_as("a", "operator", "founder"))
        return join_as("u", "worker", "us-0"), join_as("e", "worker", "eu-0")

    return start


def test_a_run_for_an_evaluator_refuses_a_workers_report(join_shared):
    worker, _ = join_shared(task="gpt")
    assert worker.ask(report()).code == "bad-message"
    assert not worker.ask(AskStatus()).reports


def test_a_scripts_settings_keep_the_values_of_all_workers(join_shared):
    first, second = join_shared()
    for worker, rate in ((first, "0.3"), (second, "0.1"), (first, "0.3")):
        assert isinstance(worker.ask(Report(name="", value=0.0, settings={"optimizer.lr": rate})), Done)
    status = first.ask(AskStatus(telemetry_after=(0, 0)))
    assert (status.script_settings, status.reports) == ({"optimizer.lr": ("0.1", "0.3")}, ())


def test_with_shared_data_each_metric_of_a_model_counts_once(join_shared):
    first, second = join_shared()
    first.ask(report(2.0))
    second.ask(report(2.0001))
    second.ask(report(metrics={"ndcg": 0.5}))
    status = first.ask(AskStatus())
    assert [(one.site, one.metrics) for one in status.reports] == [("", {"loss": 2.0}), ("", {"ndcg": 0.5})]
    assert (status.best.loss, status.sites) == (2.0, ())


@pytest.mark.parametrize("cause", ["leaves", "vanishes", "never asks"])
def test_with_shared_data_one_worker_validates_until_it_cannot(join_shared, empty_broker, cause):
    first, second = join_shared()
    offer = STEPPING.changed(offers_validation=True)
    assert [worker.ask(offer).validates_for_site for worker in (second, first)] == [False, True]
    if cause == "vanishes":
        for steps in (6, 7, 8):
            empty_broker.advance(empty_broker.router.state.settings.learner_lease_seconds / 2)
            second.ask(offer.changed(steps=steps))
    else:
        first.ask(Leave() if cause == "leaves" else STEPPING)
    assert second.ask(offer).validates_for_site
    assert cause == "leaves" or not first.ask(offer).validates_for_site


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"metrics": {}}, "bad-message"),
        ({"metrics": {"\x1b[2J": 1.0}}, "bad-message"),
        ({"versions": {0: 0}}, "not-found"),
        ({"versions": {0: 0, 1: 7}}, "not-found"),
        ({"versions": {0: 0, 1: 0, 2: 0}}, "not-found"),
    ],
)
def test_a_report_needs_metrics_and_existing_versions(join, fields, code):
    worker = join("u", "us-0")
    assert worker.ask(report(**fields)).code == code
    assert losses(worker) == {"us-1": None}


def test_a_report_has_a_limited_number_of_metrics():
    with pytest.raises(ValidationError):
        report(metrics={f"metric{number}": 1.0 for number in range(METRICS_MAX + 1)})


def test_rapid_reports_replace_the_newest_and_add_one_to_the_history(join, empty_broker):
    worker = join("u", "us-0")
    for loss in range(1, 21):
        worker.ask(report(float(loss)))
    assert (losses(worker), len(worker.ask(AskStatus()).reports)) == ({"us-1": 20.0}, 1)
    empty_broker.advance(HISTORY_SECONDS_MIN)
    worker.ask(report(20.0))  # a retransmission
    assert len(worker.ask(AskStatus()).reports) == 1


def test_a_site_over_its_quota_keeps_its_newest_report_and_costs_the_others_nothing(join, empty_broker):
    state = empty_broker.router.state
    state.settings = state.settings.model_copy(update={"figures_bytes_per_key_max": 1})
    worker, other = join("u", "us-0"), join("e", "eu-0")
    for client, loss in ((worker, 3.0), (worker, 2.0), (other, 5.0)):
        assert isinstance(client.ask(report(loss)), Done)
        empty_broker.advance(HISTORY_SECONDS_MIN)
    assert losses(worker) == {"eu-1": 5.0, "us-1": 2.0}
    assert [stored.value for stored in worker.ask(AskStatus()).reports] == [3.0, 5.0]


@pytest.mark.parametrize("last_message", [Leave(), STEPPING.changed(is_draining=True)], ids=["leaves", "drains"])
def test_one_worker_validates_for_its_site_until_it_stops(join, last_message):
    workers = join("u", "us-0"), join("u", "us-1"), join("e", "eu-0")
    assert [worker.ask(STEPPING).validates_for_site for worker in workers] == [True, True, True]
    workers[1].ask(report())
    assert [worker.ask(STEPPING).validates_for_site for worker in workers] == [False, True, True]
    workers[1].ask(last_message)
    assert workers[0].ask(STEPPING).validates_for_site


def test_revoking_a_site_with_privacy_budget_left_ends_the_wait_for_it(join, empty_broker, allow):
    budget = PrivacyReport(ledger="ab" * 8, steps=5, epsilon=1.0, delta=1e-5)
    join("e", "eu-0", privacy=budget).ask(Leave())
    worker = join("u", "us-0", privacy=budget)
    worker.ask(STEPPING.changed(privacy=budget.changed(is_spent=True), is_drained=True))
    empty_broker.set_allow_list(allow("ua", n=("eu-1", "worker")))  # a new key for the same site
    assert not worker.ask(AskStatus()).run_state.is_finished
    empty_broker.set_allow_list(allow("ua"))
    assert worker.ask(AskStatus()).run_state.final_versions
