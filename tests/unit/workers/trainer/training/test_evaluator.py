"""The evaluator, against a broker that answers at once, in memory."""

import json
import math
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from isles.ops.monitor.loss_curve import LossCurve
from isles.proto.errors import ManifestMismatchError, RefusedError
from isles.proto.messages import (
    Leave,
    RunState,
)
from isles.proto.observability.logs import ListLogger, Logger, SilentLogger
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget
from isles.workers.learner.settings import EvaluatorSettings
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.training.evaluator import Evaluator
from isles.workers.trainer.training.evaluator_model import RETRY_SECONDS


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    """By default, the best model is written below the current folder."""
    monkeypatch.chdir(tmp_path)


class SumTask:
    """The validation loss of a model is the sum of its parameters."""

    def __init__(self) -> None:
        self.losses: list[float] = []

    def validation_loss(self, model: nn.Module) -> float:
        assert not model.training
        self.losses.append(sum(float(parameter.detach().sum()) for parameter in model.parameters()))
        return self.losses[-1]


def start(broker: Any, task: SumTask | None = None, logger: Logger | None = None, **settings: float) -> Evaluator:
    assert broker.record is not None
    return Evaluator(
        broker.connection(),
        broker.record,
        task or SumTask(),  # type: ignore[arg-type]
        broker.new_model(),
        EvaluatorSettings.model_validate({"every_seconds_min": 0.0, **settings}),
        logger=logger or SilentLogger(),
        clock=broker.clock,
        should_stop=lambda: False,
    )


def test_different_frozen_values_are_refused(broker: Any) -> None:
    model = broker.new_model()
    model.table = nn.Parameter(torch.ones(2), requires_grad=False)
    tensors = describe(model)
    manifest = Manifest.build(tensors.specs, tensors.aliases, 2)
    broker.record = broker.record.model_copy(update={"manifest": manifest.to_text()})
    broker.new_model = lambda: model
    start(broker).poll()
    assert len(broker.reports) == 1
    model.table.data = torch.zeros(2)
    with pytest.raises(ManifestMismatchError, match="'table' has different values"):
        start(broker)


def publish_cycle(broker: Any) -> None:
    broker.publish(0, torch.zeros(15), tokens=10)
    broker.publish(1, torch.zeros(12), tokens=30)


def test_version_0_is_always_evaluated_first(broker: Any) -> None:
    broker.publish(0, torch.zeros(15), tokens=10)
    task = SumTask()
    start(broker, task).poll()
    assert broker.reports[0].versions == {0: 0, 1: 0}
    assert broker.reports[0].value == task.losses[0]
    assert broker.reports[0].tokens == 0.0


def test_an_evaluator_that_runs_out_of_memory_tries_again_later(broker):
    def fail(_model):
        attempts.append(broker.clock.now())
        raise torch.OutOfMemoryError("CUDA out of memory.")

    attempts, task, logger = [], SumTask(), ListLogger()
    task.validation_loss = fail
    evaluator = start(broker, task, logger)
    for _ in range(2):
        evaluator.poll()
        evaluator.poll()
        broker.clock.advance(RETRY_SECONDS)
    assert (len(attempts), broker.reports, logger.events()) == (2, [], ["validation.retried"])
    del task.validation_loss
    evaluator.poll()
    assert [report.versions for report in broker.reports] == [{0: 0, 1: 0}]


def test_each_cycle_is_evaluated_with_its_versions_and_tokens(broker: Any) -> None:
    logger = ListLogger()
    evaluator = start(broker, logger=logger)
    for _ in range(3):
        evaluator.poll()
        evaluator.poll()
        publish_cycle(broker)
    assert [report.versions for report in broker.reports] == [{0: 0, 1: 0}, {0: 1, 1: 1}, {0: 2, 1: 2}]
    assert [report.tokens for report in broker.reports] == [0.0, 20.0, 20.0]
    assert all(report.name == "validation_loss" for report in broker.reports)
    assert logger.events().count("loss.evaluated") == 3


def test_finish_evaluates_the_newest_versions_and_leaves(broker: Any) -> None:
    evaluator = start(broker)
    evaluator.poll()
    broker.publish(0, torch.zeros(15), tokens=10)
    evaluator.poll()
    assert len(broker.reports) == 1
    evaluator.finish()
    assert broker.reports[-1].versions == {0: 1, 1: 0}
    assert broker.count(Leave) == 1


class SampledTask(BaseTask):
    """A classifier whose loss is 0.1 on its sample of 10 examples, and 0.01 on all 100."""

    size = 10
    needs_whole_validation = True
    pretrained = property(lambda self: self)

    @contextmanager
    def whole_validation(self):
        self.size = 100
        yield
        self.size = 10

    def validation_loss(self, model):
        self.num_validated = self.size
        return 1 / self.size


@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize(("tokens", "counts"), [(500, [10, 10]), (1000, [10, 10, 100])])
def test_only_a_final_classifier_is_validated_on_all_examples(broker, tmp_path, tokens, counts, is_idle):
    evaluator = start(broker, SampledTask(), save_best=True, save_dir=tmp_path)
    evaluator.poll()
    broker.publish(0, torch.zeros(15), tokens=tokens)
    broker.publish(1, torch.zeros(12), tokens=tokens)
    if is_idle:
        for _ in range(3):
            evaluator.poll()
            broker.clock.advance(EvaluatorSettings().quiet_seconds)
        assert len(broker.reports) == len(counts)
    evaluator.finish()
    reported = [(report.metrics["num_examples"], report.value) for report in broker.reports]
    assert reported == [(count, 1 / count) for count in counts]
    assert json.loads((tmp_path / "best" / "validation.json").read_text())["validation_loss"] == 0.1


@pytest.mark.parametrize(
    ("name", "features", "digest"), [("hf", (), "0fedcba98765"), ("hf", (PRIVATE_SITES,), None), ("own:task", (), None)]
)
def test_the_examples_digest_is_reported_unless_the_data_is_private_or_the_loss_custom(broker, name, features, digest):
    class DigestedTask(SampledTask):
        micro_batching = property(lambda self: self)
        validation_digest = "0fedcba987654321"

    broker.record = broker.record.model_copy(update={"task": name, "features": features})
    start(broker, DigestedTask()).poll()
    curve = LossCurve.of(broker.reports)
    assert (curve.last, curve.digest) == (0.1, digest)


def test_finish_without_new_versions_only_leaves(broker: Any) -> None:
    evaluator = start(broker)
    evaluator.poll()
    evaluator.finish()
    assert len(broker.reports) == 1
    assert broker.count(Leave) == 1


def test_a_restart_does_not_repeat_reported_evaluations(broker: Any) -> None:
    start(broker).poll()
    again = start(broker)
    again.poll()
    again.finish()
    assert [report.versions for report in broker.reports] == [{0: 0, 1: 0}]


def test_a_lost_broker_is_awaited_and_logged_once(broker: Any) -> None:
    logger = ListLogger()
    evaluator = start(broker, logger=logger)
    evaluator.poll()
    broker.is_silent = True
    evaluator.poll()
    evaluator.poll()
    assert logger.events().count("broker.lost") == 1
    broker.is_silent = False
    publish_cycle(broker)
    evaluator.poll()
    assert broker.reports[-1].versions == {0: 1, 1: 1}


@pytest.mark.parametrize("when", ["between two polls", "while it evaluates"])
def test_revocation_stops_the_evaluator_with_the_reason(broker: Any, when: str) -> None:
    class RevokingTask(SumTask):
        def validation_loss(self, model: nn.Module) -> float:
            if self.losses:
                broker.denial = "the key of operator evaluator was revoked"
            return super().validation_loss(model)

    evaluator = start(broker, RevokingTask() if when == "while it evaluates" else None)
    evaluator.poll()
    publish_cycle(broker)
    if when == "between two polls":
        broker.denial = "the key of operator evaluator was revoked"
    with pytest.raises(RefusedError, match="the key of operator evaluator was revoked") as found:
        evaluator.run()
    assert found.value.exit_code == 3


def test_finish_times_out_without_a_broker(broker: Any) -> None:
    evaluator = start(broker, final_timeout_seconds=30.0)
    evaluator.poll()
    broker.is_silent = True
    before = broker.clock.now()
    evaluator.finish()
    assert broker.clock.now() - before < 40.0


def test_an_unacknowledged_report_is_repeated(broker: Any) -> None:
    class SilencingTask(SumTask):
        def validation_loss(self, model: nn.Module) -> float:
            broker.is_silent = True
            return super().validation_loss(model)

    task = SilencingTask()
    evaluator = start(broker, task)
    evaluator.poll()
    assert broker.reports == []
    broker.is_silent = False
    evaluator.poll()
    assert [report.versions for report in broker.reports] == [{0: 0, 1: 0}]
    assert len(task.losses) == 1


def test_a_non_finite_loss_has_its_own_metric(broker: Any) -> None:
    class NanTask(SumTask):
        def validation_loss(self, model: nn.Module) -> float:
            return math.nan

    logger = ListLogger()
    start(broker, NanTask(), logger).poll()
    assert [(one.name, one.value) for one in broker.reports] == [("validation_not_finite", 1.0)]
    assert "validation.not_finite" in logger.events()
    assert ("error", "loss.evaluated") in [(level, event) for level, event, _ in logger.records]


class ScriptedTask(SumTask):
    def __init__(self, *script):
        super().__init__()
        self.script = list(script)

    def validation_loss(self, model):
        super().validation_loss(model)
        return self.script.pop(0)


def evaluate_script(broker, *losses, logger=None, **settings):
    """Evaluate one new cycle for each loss. Return the parameter sums of the validated models."""
    task = ScriptedTask(*losses)
    evaluator = start(broker, task, logger, time_fraction_max=1.0, **settings)
    while task.script:
        evaluator.poll()
        broker.publish(0, torch.ones(15), tokens=10)
        broker.publish(1, torch.ones(12), tokens=10)
    return task.losses


def test_a_rising_loss_is_logged_when_it_begins_and_ends(broker):
    logger = ListLogger()
    evaluate_script(broker, 3.0, 1.0, 2.0, 2.1, 1.1, logger=logger)
    assert [one for one in logger.events() if one.startswith("validation.")] == [
        "validation.rising",
        "validation.recovered",
    ]


@pytest.mark.parametrize(("limit", "kept"), [(0, [50, 100, 150]), (1, [150]), (2, [100, 150])])
def test_the_total_limit_keeps_the_newest_models_through_restarts(broker, tmp_path, limit, kept):
    (tmp_path / "tokens-120").mkdir()  # left by a save that failed
    for tokens in (50, 100, 150):
        broker.publish(0, torch.zeros(15), tokens=tokens)
        broker.publish(1, torch.zeros(12), tokens=tokens)
        start(broker, save_every=50, save_total_limit=limit, save_best=True, save_dir=tmp_path).poll()
    found = {path.parent.name for path in tmp_path.glob("*/model.safetensors")}
    assert found == {"best", *(f"tokens-{tokens}" for tokens in kept)}


def test_the_best_model_is_kept_through_a_restart(broker, tmp_path):
    def kept():
        model = broker.new_model().eval()
        model.load_state_dict(load_file(tmp_path / "best" / "model.safetensors"))
        total = SumTask().validation_loss(model)
        return json.loads((tmp_path / "best" / "validation.json").read_text())["validation_loss"], total

    options = {"save_dir": tmp_path}
    sums = evaluate_script(broker, 3.0, 1.0, math.nan, 2.0, **options)
    assert len(set(sums)) == 4
    assert kept() == (1.0, pytest.approx(sums[1]))
    evaluate_script(broker, 1.5, **options)
    assert kept() == (1.0, pytest.approx(sums[1]))
    later = evaluate_script(broker, 0.5, **options)
    assert kept() == (0.5, pytest.approx(later[0]))
    broker.reports.clear()  # a new run of the same name
    first = evaluate_script(broker, 4.0, 5.0, **options)
    assert kept() == (4.0, pytest.approx(first[0]))
    assert json.loads((tmp_path / "earlier-best-1/validation.json").read_text())["validation_loss"] == 0.5


class SlowTask(SumTask):
    """By the default share of the time, one validation would cause a rest of six minutes."""

    def __init__(self, clock):
        super().__init__()
        self.clock = clock

    def validation_loss(self, model):
        self.clock.advance(18)
        return super().validation_loss(model)


def train_under(broker, evaluator, cycles_per_poll=1):
    """Spend nearly all of the budget of 1,000 tokens, in cycles of 25."""
    for cycle in range(1, 40):
        if (cycle - 1) % cycles_per_poll == 0:
            evaluator.poll()
        broker.publish(0, torch.zeros(15), tokens=25 * cycle)
        broker.publish(1, torch.zeros(12), tokens=25 * cycle)
    return [report.tokens for report in broker.reports]


@pytest.mark.long
@pytest.mark.parametrize(
    ("patience", "settings", "epoch", "every", "is_kept"),
    [
        (0, {}, 0, 1000, True),
        (0, {"save_best": False}, 0, 1000, False),
        (3, {}, 0, 100, True),
        (3, {}, 50, 50, True),
        (0, {"save_best": True}, 5000, 100, True),
        (3, {"save_best": False}, 0, 100, False),
        (3, {"time_fraction_max": 0.05}, 0, 1000, True),
    ],
)
def test_the_search_for_the_best_model_validates_every_stretch(
    broker, tmp_path, patience, settings, epoch, every, is_kept
):
    broker.record = broker.record.model_copy(update={"stretch_tokens": epoch})
    broker.state, logger = RunState(budget=broker.record.budget, patience=patience), ListLogger()
    evaluator = start(broker, SlowTask(broker.clock), logger, save_dir=tmp_path, **settings)
    assert train_under(broker, evaluator) == list(range(0, 1000, every))
    assert (tmp_path / "best").exists() == is_kept
    assert "validation.behind" not in logger.events()


@pytest.mark.long
@pytest.mark.parametrize(("epoch", "cycles_per_poll", "num_warnings"), [(0, 10, 1), (5, 1, 0)])
def test_an_evaluator_says_once_that_it_skips_stretches_with_versions(
    broker, tmp_path, epoch, cycles_per_poll, num_warnings
):
    broker.record, logger = broker.record.model_copy(update={"stretch_tokens": epoch}), ListLogger()
    train_under(broker, start(broker, None, logger, save_best=True, save_dir=tmp_path), cycles_per_poll)
    assert logger.events().count("validation.behind") == num_warnings


def test_stretches_are_still_validated_after_the_budget_is_raised(broker, tmp_path):
    evaluator = start(broker, SlowTask(broker.clock), save_best=True, save_dir=tmp_path)
    train_under(broker, evaluator)
    broker.state = RunState(budget=Budget(tokens=10_000))
    broker.publish(0, torch.zeros(15), tokens=2000)
    broker.publish(1, torch.zeros(12), tokens=2000)
    evaluator.poll()
    assert broker.reports[-1].tokens == 2000


def test_the_evaluators_loss_chooses_the_best_model_only_until_sites_do(broker, tmp_path):
    broker.record = broker.record.model_copy(update={"features": (PRIVATE_SITES,)})
    evaluate_script(broker, 3.0, save_best=True, save_dir=tmp_path)
    file = tmp_path / "best/validation.json"
    best = json.loads(file.read_text())
    assert best["validation_loss"] == 3
    file.write_text(json.dumps(best | {"site_losses": {"us": 3.0}}))
    start(broker, ScriptedTask(1.0), save_best=True, save_dir=tmp_path).finish()
    assert (broker.reports[-1].value, json.loads(file.read_text())["validation_loss"]) == (1, 3)


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_stop_waits_for_a_lost_broker_only_if_work_may_be_left(broker, is_finished):
    broker.record = broker.record.model_copy(update={"budget": Budget(tokens=20 if is_finished else 2000)})
    evaluator = start(broker, final_timeout_seconds=30)
    publish_cycle(broker)
    for _ in range(3):
        evaluator.poll()
        broker.clock.advance(60)
    broker.is_silent, stop_at = True, broker.clock.now() + 0.5
    evaluator._should_stop = lambda: broker.clock.now() >= stop_at
    evaluator.run()
    assert broker.clock.now() - stop_at == pytest.approx(2 if is_finished else 30, abs=2.5)
