"""The best validation and early stopping."""

from types import SimpleNamespace

import pytest

from isles.brokers.core.site_reports import SiteReports
from isles.brokers.core.validations import STANDING, Validations
from isles.brokers.monitoring.history import SAMPLES_MAX, add_sample
from isles.proto.messages import ReportInfo, Sample, SiteInfo
from isles.proto.run.record import Budget, Rollback, RunRecord

SHARES = {"north": 0.75, "south": 0.25}
ROLLBACK = Rollback(versions=(40,), at_round=40, to_round=15, tokens_undone=0, rounds_undone=0, unix=0)


def record(*rollbacks):
    return RunRecord.model_construct(sync=SimpleNamespace(num_fragments=1), rollbacks=rollbacks)


def report(site, number, loss):
    name = "site_validation" if site else "validation_loss"
    fields = {"site": site, "versions": {0: number}, "metrics": {"loss": loss}}
    return ReportInfo(seq=0, name=name, value=loss or 0.0, reporter="one", unix=0.0, **fields)


def sites(live):
    return [SiteInfo(site=site, intended_share=share, num_live=site in live) for site, share in SHARES.items()]


@pytest.fixture
def validations(broker):
    return Validations(broker.index, patience=2)


@pytest.fixture
def validate(broker, validations):
    def validate(number, live=SHARES, **losses):
        for later, (site, loss) in enumerate(losses.items()):
            broker.index.put_report(report(site, number + later, loss))
            validations.read(record(), sites(live))

    validate(0, north=5.0, south=5.0)
    return validate


def test_one_report_of_every_site_is_one_validation(validations, validate):
    validate(10, north=1.0, south=3.0)
    validate(20, north=0.9, south=4.0)
    validate(30, south=4.0)
    assert (validations.best.loss, validations.best.round, validations.is_patience_spent) == (1.5, 10, False)
    validate(30, north=None)
    assert validations.is_patience_spent


def test_a_site_that_is_away_neither_blocks_nor_decides(validations, validate):
    validate(10, north=1.0, south=3.0)
    validate(20, live=["north"], north=1.2)
    assert validations.best.round == 10
    validate(30, live=["south"], south=2.0)
    assert validations.best.round == 30


def test_the_evaluator_counts_only_until_a_site_validates(broker, validations, validate):
    validate(10, north=1.0, south=3.0)
    validate(20, **{"": 0.1})
    assert validations.best.round == 10


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_rollback_restores_the_earlier_best(broker, validations, validate, is_damaged):
    for number, loss in ((10, 3.0), (20, 2.0), (30, 9.0), (35, 9.0)):
        validate(number, north=loss, south=loss)
    validations.save()
    if is_damaged:
        broker.index.put_value(STANDING, b"\xc1")
    restarted = Validations(broker.index, patience=2)
    restarted.read(record(), sites([]))
    assert (restarted.best.loss, restarted.is_patience_spent) == (2, True)
    restarted = Validations(broker.index, patience=2)
    restarted.read(record(ROLLBACK), sites([]))
    assert (restarted.best.loss, restarted.is_patience_spent) == (3, False)


def test_a_sites_undone_validation_is_not_its_newest(broker):
    reports = SiteReports(broker.index)
    reports.put(report("north", 20, 1.0), 0.0, is_final=False)
    reports.put(report("south", 10, 1.0), 0.0, is_final=False)
    assert [bool(site.validation) for site in reports.added_to(sites([]), record(ROLLBACK))] == [False, True]


def test_a_long_history_averages_no_undone_loss_into_a_current_one():
    samples = []
    for number in range(SAMPLES_MAX + 100):
        sample = Sample(seq=number, unix=number, rounds=number, metrics={"loss": 9.0 if 30 < number < 40 else 1.0})
        add_sample(samples, sample, [ROLLBACK])
    assert {sample.metrics["loss"] for sample in samples if sample.rounds >= 40} == {1}


@pytest.mark.parametrize("order", [("north", "south"), ("south", "north")])
@pytest.mark.parametrize(("slope", "best_round"), [(-1.0, 30), (1.0, 0)])
def test_the_order_of_the_sites_reports_decides_nothing(broker, validations, order, slope, best_round):
    for step in range(4):
        losses = {"north": 5 + slope * step, "south": 1 - slope * step / 100}
        for site in order:
            broker.index.put_report(report(site, 10 * step, losses[site]))
            validations.read(record(), sites(SHARES))
    assert (validations.best.round, validations.is_patience_spent) == (best_round, not best_round)


def test_a_site_that_never_validates_delays_only_the_first_validation(broker, validations):
    for number, loss in ((0, 1.0), (10, 2.0), (20, 3.0)):
        broker.index.put_report(report("south", number, loss))
        validations.read(record(), sites(SHARES))
    assert (validations.best.round, validations.is_patience_spent) == (0, True)


def test_a_site_that_returns_does_not_make_a_worse_model_the_best(validations, validate):
    validate(10, live=["south"], south=2.0)
    validate(20, north=9.0, south=9.0)
    assert validations.best.round == 10


def run_of(stretch_tokens, *rollbacks, budget=Budget(tokens=1000)):  # noqa: B008
    return record(*rollbacks).model_copy(update={"budget": budget, "stretch_tokens": stretch_tokens})


def stops_at(broker, run, numbers, best=100):
    """Validate these rounds, each of one token, and return the one that spends a patience of 3."""
    for number in numbers:
        validations = Validations(broker.index, patience=3)  # as after a restart
        broker.index.put_report(report("", number, 1.0 + abs(number - best)).changed(tokens=number))
        validations.read(run, [])
        validations.save()
        if validations.is_patience_spent:
            return number
    return None


@pytest.mark.parametrize(
    ("run", "every", "expected"),
    [
        (run_of(0), 10, 400),
        (run_of(5000), 10, 400),
        (run_of(0, budget=Budget(rounds=500)), 10, 250),
        (run_of(20), 10, 160),
        (run_of(20), 100, 400),  # a slow evaluator still needs three validations
        (run_of(None), 10, 130),  # a stored run counts validations
    ],
)
def test_patience_counts_epochs_or_tenths_of_the_budget(broker, run, every, expected):
    assert stops_at(broker, run, range(0, 1000, every)) == expected


def test_stretches_are_counted_anew_from_a_rollback(broker):
    assert stops_at(broker, run_of(0), range(0, 1000, 50)) == 400
    back = Rollback(versions=(450,), at_round=450, to_round=300, tokens_undone=150, rounds_undone=150, unix=0)
    assert stops_at(broker, run_of(0, back), range(450, 1000, 50)) == 750


def test_a_patience_that_cannot_end_the_run_is_named(broker):
    assert not Validations(broker.index, patience=3).problem(run_of(0), 200, 20)
    assert "no validation loss" in Validations(broker.index, patience=3).problem(run_of(0), 300, 30).text
    assert "has 10 stretches" in Validations(broker.index, patience=50).problem(run_of(0), 10, 1).text
    assert not Validations(broker.index, patience=50).problem(run_of(10), 10, 1)
    assert not Validations(broker.index, patience=50).problem(run_of(None), 10, 1)
