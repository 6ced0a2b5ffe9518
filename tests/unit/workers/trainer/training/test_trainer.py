"""The built-in training loop, with a fake learner."""

import math
from collections.abc import Callable, Mapping
from threading import Event
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from isles.proto.config.loader import Override, resolve
from isles.proto.config.settings import RunSettings
from isles.proto.errors import (
    ConfigError,
    FencedError,
    ManifestMismatchError,
    RefusedError,
    UnreachableError,
)
from isles.proto.messages import Workload
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.comm.next_run import NextRun
from isles.workers.learner.identity import IdentityLock, learner_seed
from isles.workers.learner.session.last_work import STALL_SECONDS, PeerStallWatch
from isles.workers.learner.settings import WorkerSettings
from isles.workers.sampling.shards import ShardPlan, ShardReader
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.training.run_task import explicit_settings, make_task, shared_task_settings
from isles.workers.trainer.training.trainer import Trainer, TrainerRuntime, TrainerSettings
from isles.workers.trainer.training.worker import _Worker, rate_fractions


class FakeLearner:
    """Leases whatever shards it is asked for, unless `has_shards` is false, and finishes after `num_steps_max`.

    Once no more than `num_unmerged` steps are missing, the budget is reached.
    """

    merged_progress = 0.0
    workload = None
    is_connected = True
    seconds_waited = 0.0
    stop_requested = False

    def __init__(self, num_steps_max: int = 10, num_unmerged: int = 0) -> None:
        self.engine = self.view = self
        self.record = record()
        self.has_shards = True
        self.num_unmerged = num_unmerged
        self.num_steps_max = num_steps_max
        self.num_steps = 0
        self.versions: dict[int, int] = {0: 0}
        self.tokens = 0
        self.taken: list[tuple[int, dict[int, int]]] = []
        self.requests: list[tuple[int, dict[int, int]]] = []
        self.clock: ManualClock | None = None
        self.delay_until: Callable[[], float] | None = None
        self._next_shard = 0
        self._shards: dict[int, int] = {}
        self._answer: tuple[float, dict[int, int]] = (0.0, {})

    @property
    def shards(self) -> dict[int, int]:
        due, answer = self._answer
        if self.clock is None or self.clock.now() >= due:
            self._shards = answer
        return self._shards

    @property
    def is_awaiting_shards(self) -> bool:
        return self.clock.now() < self._answer[0]

    @property
    def progress(self) -> float:
        return self.num_steps / self.num_steps_max

    @property
    def is_finished(self) -> bool:
        return self.num_steps >= self.num_steps_max

    @property
    def budget_reached(self) -> bool:
        return self.num_steps + self.num_unmerged >= self.num_steps_max

    def step(self, tokens: int, cursor: Mapping[int, int], metrics) -> None:
        self.num_steps += 1
        self.tokens += tokens
        self.taken.append((tokens, dict(cursor)))

    def flush(self, timeout_seconds):
        self.clock.advance(timeout_seconds)
        return False

    def drain(self, timeout_seconds):
        return False

    def now(self):
        return self.clock.now()

    def ignore_peers(self):
        self.num_unmerged = 0

    def request_shards(self, num_wanted: int, returned: Mapping[int, int], *, total: int = 0, groups=()) -> None:
        self.requests.append((num_wanted, dict(returned)))
        if self.has_shards:
            held = {shard: cursor for shard, cursor in self._answer[1].items() if shard not in returned}
            while len(held) < num_wanted:
                held[self._next_shard] = 0
                self._next_shard += 1
            self._answer = (0.0 if self.delay_until is None else self.delay_until(), held)


class FakeBatches:
    """One item of each shard held per batch; a shard has three items."""

    def __init__(self) -> None:
        self.cursors: dict[int, int] = {}

    def next_batch(self) -> Tensor:
        self.cursors = {shard: cursor + 1 for shard, cursor in self.cursors.items()}
        return torch.ones(2, 3)

    def replace(self, leased: Mapping[int, int]) -> None:
        self.cursors = {shard: max(cursor, self.cursors.get(shard, 0)) for shard, cursor in leased.items()}

    def finished_shards(self) -> dict[int, int]:
        return {shard: cursor for shard, cursor in self.cursors.items() if cursor >= 3}


class FakeTask:
    """A linear map whose mean output is the loss; `factor` makes single losses wrong."""

    tokens_per_batch = 6
    schedule = LearningRateSchedule(peak=0.1, warmup_fraction=0.5)

    def __init__(self, factor: Callable[[int], float] = lambda _: 1.0, gradient_norm_max: float = 1.0) -> None:
        self.gradient_norm_max = gradient_norm_max
        self.num_losses = 0
        self._factor = factor

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        self.num_losses += 1
        loss: Tensor = model(batch).mean() * self._factor(self.num_losses)
        return loss


class Harness:
    """A trainer with fake collaborators. Time passes only when it sleeps."""

    def __init__(
        self,
        learner: FakeLearner | None = None,
        task: FakeTask | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        is_deterministic: bool = False,
        **settings: Any,
    ) -> None:
        self.learner = learner or FakeLearner()
        self.task = task or FakeTask()
        self.model = nn.Linear(3, 1)
        self.optimizer = optimizer or torch.optim.SGD(self.model.parameters(), lr=99.0)
        self.clock = self.learner.clock = ManualClock()
        self.logger = ListLogger()
        self.is_stopped = False
        self.settings = self.learner.options = WorkerSettings.model_validate({"num_shards": 2, **settings})
        self.is_deterministic = is_deterministic
        self.trainer = self.make_trainer(FakeBatches())

    def make_trainer(self, batches):
        return Trainer(
            self.learner,  # type: ignore[arg-type]
            self.task,  # type: ignore[arg-type]
            self.model,
            self.optimizer,
            batches,
            TrainerSettings(self.settings, "us-0", rate_fractions(self.optimizer), self.is_deterministic),
            TrainerRuntime(self.logger, lambda: self.is_stopped, self.clock, self.clock.advance),
        )


def test_it_trains_until_the_run_is_finished() -> None:
    harness = Harness()
    assert harness.trainer.train()
    assert harness.learner.num_steps == 10
    assert harness.learner.tokens == 60


def test_it_takes_no_step_more_once_its_unmerged_work_fills_the_budget() -> None:
    harness = Harness(FakeLearner(num_steps_max=10, num_unmerged=3))
    assert harness.trainer.train()
    assert harness.learner.num_steps == 7
    assert not harness.learner.is_finished


@pytest.mark.parametrize(("is_connected", "num_training"), [(True, 0), (False, 1)])
def test_the_wait_for_a_dead_outer_or_broker_ends_after_the_drain_timeout(is_connected, num_training):
    harness = Harness(FakeLearner(num_unmerged=3), drain_timeout_seconds=7.0)
    harness.learner.is_connected, harness.learner.workload = is_connected, Workload(num_training=num_training)
    assert harness.trainer.train()
    assert harness.clock.now() == pytest.approx(7.0, abs=0.2)


def test_a_slow_peer_is_awaited_past_the_drain_timeout_and_a_hung_one_is_replaced():
    harness = Harness(FakeLearner(num_unmerged=3), drain_timeout_seconds=7.0)
    harness.learner.workload = Workload(num_training=1)
    assert harness.trainer.train()
    assert harness.learner.num_steps == 10
    assert harness.clock.now() == pytest.approx(STALL_SECONDS, abs=0.2)


def test_a_peer_that_waits_for_a_very_slow_round_is_not_replaced():
    harness = Harness(FakeLearner(num_unmerged=3), drain_timeout_seconds=7.0)
    harness.learner.workload = Workload(num_training=1, num_waiting=1)
    stall = PeerStallWatch()
    assert not any(stall.is_stalled(harness.learner, now) for now in (0, 2 * STALL_SECONDS))


def test_a_stop_request_ends_training_after_the_current_step() -> None:
    harness = Harness()

    def stop(_: int) -> float:
        harness.is_stopped = harness.task.num_losses == 3
        return 1.0

    harness.task._factor = stop
    assert not harness.trainer.train()
    assert harness.learner.num_steps == 3


def test_the_learning_rate_follows_the_progress_of_the_run_alone() -> None:
    harness = Harness(FakeLearner(num_steps_max=4))
    rates: list[float] = []
    step = harness.learner.step
    harness.learner.step = lambda **given: (rates.append(harness.optimizer.param_groups[0]["lr"]), step(**given))  # type: ignore[assignment]
    harness.trainer.train()
    assert rates == [FakeTask.schedule.at(progress) for progress in (0.0, 0.25, 0.5, 0.75)]


@pytest.mark.parametrize(
    ("made", "shares"), [((0.5, 0.05, 0.0), (1, 0.1, 0)), ((7.0, 7.0, 7.0), (1, 1, 1)), ((0.0, 0.0, 0.0), (1, 1, 1))]
)
def test_parameter_groups_keep_their_learning_rate_ratios(made: tuple[float, ...], shares: tuple[float, ...]) -> None:
    optimizer = torch.optim.SGD([{"params": [nn.Parameter(torch.ones(1))], "lr": rate} for rate in made])
    Harness(FakeLearner(num_steps_max=4), optimizer=optimizer).trainer.train()
    rate = FakeTask.schedule.at(0.75)
    assert [group["lr"] for group in optimizer.param_groups] == pytest.approx([rate * share for share in shares])


def test_a_tensor_learning_rate_is_updated_in_place():
    rate = torch.tensor(7.0)
    optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))], lr=rate)
    Harness(FakeLearner(num_steps_max=4), optimizer=optimizer).trainer.train()
    assert optimizer.param_groups[0]["lr"] is rate
    assert float(rate) == pytest.approx(FakeTask.schedule.at(0.75))


def make_gradient_sparse(parameter: Tensor) -> None:
    """Replace the gradient by a sparse one with duplicate rows, as a sparse embedding has."""
    assert parameter.grad is not None
    half = (parameter.grad / 2).to_sparse(1)
    places, values = torch.cat([half.indices()] * 2, 1), torch.cat([half.values()] * 2)
    parameter.grad = torch.sparse_coo_tensor(places, values, parameter.shape, check_invariants=True)


@pytest.mark.parametrize("is_sparse", [False, True])
def test_gradients_are_clipped_to_the_norm_of_the_task(is_sparse: bool) -> None:
    harness = Harness(FakeLearner(num_steps_max=1), FakeTask(lambda _: 1e6, gradient_norm_max=0.5))
    if is_sparse:
        harness.model.weight.register_post_accumulate_grad_hook(make_gradient_sparse)
    before = [parameter.detach().clone() for parameter in harness.model.parameters()]
    harness.trainer.train()
    moved = [parameter.detach() - was for parameter, was in zip(harness.model.parameters(), before, strict=True)]
    length = float(torch.nn.utils.get_total_norm(moved))
    assert math.isclose(length, 0.5 * FakeTask.schedule.at(0.0), rel_tol=1e-3)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_step_whose_loss_is_not_finite_is_skipped_and_counts_no_token(bad: float) -> None:
    harness = Harness(task=FakeTask(lambda number: bad if number == 4 else 1.0))
    harness.trainer.train()
    assert harness.trainer.num_skipped == 1
    assert [tokens for tokens, _ in harness.learner.taken] == [6, 6, 6, 0, 6, 6, 6, 6, 6, 6]
    assert all(torch.isfinite(parameter).all() for parameter in harness.model.parameters())
    assert harness.logger.events().count("step.skipped") == 1


def test_a_step_with_a_non_finite_gradient_is_skipped() -> None:
    class RootTask(FakeTask):
        def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
            return (super().loss(model, batch) * 0.0).sqrt()

    harness = Harness(task=RootTask(gradient_norm_max=0.0))
    harness.trainer.train()
    assert harness.trainer.num_skipped == 10
    assert all(torch.isfinite(parameter).all() for parameter in harness.model.parameters())


def test_a_paced_step_takes_its_time() -> None:
    harness = Harness(step_seconds=0.25)
    harness.trainer.train()
    assert 2.5 <= harness.clock.now() < 2.6


def test_a_stop_ends_the_wait_of_a_paced_step() -> None:
    harness = Harness(step_seconds=1000.0)

    def sleep(seconds: float) -> None:
        harness.clock.advance(seconds)
        harness.is_stopped = harness.clock.now() > 1.0

    harness.trainer._sleep = sleep
    harness.trainer.train()
    assert harness.clock.now() < 2.0


def test_cursors_go_with_every_step() -> None:
    harness = Harness(FakeLearner(num_steps_max=2))
    harness.trainer.train()
    assert [cursor for _, cursor in harness.learner.taken] == [{0: 1, 1: 1}, {0: 2, 1: 2}]


def test_finished_shards_are_exchanged_for_others() -> None:
    harness = Harness(FakeLearner(num_steps_max=9), step_seconds=2.0)
    harness.trainer.train()
    assert harness.learner.requests == [(2, {}), (2, {0: 3, 1: 3}), (2, {2: 3, 3: 3})]
    assert harness.learner.taken[-1][1] == {4: 1, 5: 1}


def test_a_deterministic_run_exchanges_shards_at_the_same_steps_however_long_the_answer_takes() -> None:
    runs = []
    for delay in (0.0, 0.7):
        harness = Harness(FakeLearner(num_steps_max=8), is_deterministic=True)
        harness.learner.delay_until = lambda harness=harness, delay=delay: harness.clock.now() + delay
        harness.learner.clock = harness.clock
        harness.trainer.train()
        runs.append([cursor for _, cursor in harness.learner.taken])
    assert runs[0] == runs[1]
    assert runs[0][3] == {2: 1, 3: 1}


@pytest.mark.parametrize("num_served", [0, 1])
def test_a_deterministic_run_takes_no_step_without_all_its_shards(num_served):
    class FewShards(FakeLearner):
        def request_shards(self, num_wanted, returned, **options):
            super().request_shards(num_wanted - (len(self.requests) >= num_served), returned, **options)

    harness = Harness(FewShards(num_steps_max=50), is_deterministic=True, num_shards=2)
    with pytest.raises(UnreachableError, match="got no data shard"):
        harness.trainer.train()
    assert {len(cursors) for _, cursors in harness.learner.taken} == ({2} if num_served else set())


def test_a_shard_that_is_leased_straight_back_is_read_for_another_pass():
    harness = Harness(FakeLearner(num_steps_max=5), is_deterministic=True, num_shards=1)
    reader = ShardReader(torch.zeros(9, dtype=torch.uint8), ShardPlan(9, 4, num_shards=1), 1)
    harness.task.loss = lambda model, _: model(torch.ones(3)).mean()
    harness.trainer = harness.make_trainer(reader)

    def lease_back(num_wanted, returned, *, total, groups=()):
        harness.learner.requests.append(returned)
        harness.learner._answer = (0.0, returned or {0: 0})

    harness.learner.request_shards = lease_back
    assert harness.trainer.train()
    assert harness.learner.requests == [{}, {0: 2}, {0: 4}]


def test_a_stream_that_ignores_its_shards_trains(monkeypatch):
    monkeypatch.setattr(FakeBatches, "replace", lambda *_: None)
    harness = Harness(step_seconds=1.0)
    assert harness.trainer.train()
    assert (harness.learner.num_steps, harness.learner.requests) == (10, [(2, {})])


def test_without_an_answer_it_reads_on_and_does_not_ask_at_every_step() -> None:
    harness = Harness(FakeLearner(num_steps_max=100), step_seconds=0.1)
    harness.learner.request_shards(2, {})
    harness.learner.has_shards = False
    harness.trainer.train()
    assert harness.learner.num_steps == 100
    assert 5 <= len(harness.learner.requests) <= 12


def test_a_learner_that_gets_no_data_gives_up_after_the_timeout() -> None:
    harness = Harness(join_timeout_seconds=30.0)
    harness.learner.has_shards = False
    with pytest.raises(UnreachableError, match="no data shard within 30 s"):
        harness.trainer.train()
    assert harness.clock.now() < 31.0


def test_a_worker_that_comes_to_a_finished_run_needs_no_data() -> None:
    harness = Harness(FakeLearner(num_steps_max=1))
    harness.learner.has_shards = False
    harness.learner.num_steps = 1
    assert harness.trainer.train()
    assert harness.learner.taken == []


def test_a_worker_whose_checkpoint_fills_the_budget_needs_no_data() -> None:
    harness = Harness(FakeLearner(num_steps_max=5, num_unmerged=5))
    harness.learner.has_shards = False
    assert harness.trainer.train()
    assert harness.learner.taken == []


class ScriptedWorker(_Worker):
    """A worker that reads the given records in turn, and whose training attempts have the given outcomes."""

    records: list[RunRecord | None]
    outcomes: list[str | Exception]
    trained: list[RunRecord | None]

    def _read_record(self) -> RunRecord | None:
        return self.records.pop(0)

    def _train(self, record: RunRecord | None) -> Any:
        self.trained.append(record)
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


def scripted_worker(*outcomes: str | Exception, finds: list[RunRecord | None]) -> ScriptedWorker:
    next_run = NextRun(WorkerSettings(), lambda: pytest.fail("this worker follows no run"), ListLogger())
    worker = ScriptedWorker(
        resolve({}), WorkerSettings(), ListLogger(), Event(), IdentityLock("us-0"), next_run, torch.device("cpu")
    )
    for name, value in {"records": finds, "outcomes": list(outcomes), "trained": []}.items():
        object.__setattr__(worker, name, value)
    return worker


def test_rejected_work_is_replaced() -> None:
    worker = scripted_worker("unfinished", "unfinished", "done", finds=[record(), record(), record()])
    worker.work()
    assert worker.outcomes == []


def test_a_worker_that_started_the_run_and_is_not_finished_goes_on_with_its_record() -> None:
    worker = scripted_worker("unfinished", "done", finds=[None, record()])
    worker.work()
    assert worker.trained == [None, record()]


@pytest.mark.parametrize(
    "outcome", ["another run", RefusedError("another run"), ManifestMismatchError("another model")]
)
def test_a_worker_whose_run_was_started_by_another_takes_that_one(outcome: str | Exception) -> None:
    worker = scripted_worker(outcome, "done", finds=[None, record()])
    worker.work()
    assert worker.trained == [None, record()]


def test_a_worker_that_is_fenced_does_not_try_again() -> None:
    worker = scripted_worker(FencedError("a newer one"), finds=[None])
    with pytest.raises(FencedError):
        worker.work()


def test_progress_is_logged_now_and_then_with_the_mean_loss() -> None:
    harness = Harness(FakeLearner(num_steps_max=30), step_seconds=1.0, log_every_seconds=10.0)
    harness.trainer.train()
    lines = [fields for _, event, fields in harness.logger.records if event == "learner.progressed"]
    assert [line["steps"] for line in lines] == [11, 21]
    assert all(math.isfinite(line["loss"]) for line in lines)


def test_learners_draw_random_numbers_of_their_own_and_new_ones_after_a_restart() -> None:
    assert learner_seed(1, "us-0", 0) == learner_seed(1, "us-0", 0)
    assert learner_seed(1, "us-0", 0) != learner_seed(1, "us-1", 0)
    assert learner_seed(1, "us-0", 0) != learner_seed(1, "us-0", 48)
    assert 0 <= learner_seed(2**63 - 1, "us-0", 0) < 2**63


# ------------------------------------------------------------------------------------------- taking over the run record


def record(**fields: Any) -> RunRecord:
    settings = {
        "run": "night",
        "seed": 7,
        "sync": SyncSettings(),
        "budget": Budget(tokens=1000),
        "manifest_digest": "0" * 64,
        "manifest": "",
        "task": "gpt",
        "task_settings": {"layers": 3, "corpus": "/somewhere/else"},
        **fields,
    }
    return RunRecord.model_validate(settings)


def test_a_worker_takes_the_task_settings_of_the_run_over_but_for_the_path_of_its_corpus() -> None:
    task = make_task(record(), "gpt", TaskSettings(layers=5, corpus="/here").model_dump())
    assert task.settings["layers"] == 3
    assert task.settings["corpus"] == "/here"
    assert "corpus" not in shared_task_settings(task)


def test_without_a_run_a_worker_uses_its_own_task_settings() -> None:
    assert make_task(None, "gpt", {"layers": 5}).settings["layers"] == 5


def test_a_task_is_never_taken_from_the_network() -> None:
    with pytest.raises(ConfigError, match="never taken from the network"):
        make_task(record(task="evil:task"), "gpt", {})


def test_another_corpus_is_refused(tmp_path: Any) -> None:
    (tmp_path / "text.txt").write_text("some text of one's own " * 100)
    with pytest.raises(ConfigError, match=r"task\.corpus"):
        make_task(record(corpus_digest="1" * 64), "gpt", {"corpus": str(tmp_path)})


def test_only_explicit_settings_must_agree_with_the_run() -> None:
    models = {"run": RunSettings, "sync": SyncSettings, "task": TaskSettings}
    flags = {"run.id": "night", "run.seed": "8", "run.tokens": "1000", "sync.quorum": "2", "task.layers": "3"}
    stated = [Override(key, value, "a flag") for key, value in {**flags, "task.corpus": "/here"}.items()]
    found = explicit_settings(resolve(models, flags=stated))
    assert found == {
        "run": "night",
        "seed": 8,
        "budget.tokens": 1000,
        "sync.quorum": 2,
        "task_settings.layers": 3,
    }
    difference = record().first_difference(found)
    assert difference is not None
    assert difference.startswith("seed is 7")
    assert record(seed=8, sync=SyncSettings(quorum=2)).first_difference(found) is None


def test_a_failed_fetch_is_a_stop_only_if_one_was_requested(monkeypatch):
    harness, stops = Harness(), iter([False, True])

    def fail(_):
        harness.is_stopped = next(stops)
        raise RuntimeError("the loader died")

    monkeypatch.setattr(FakeBatches, "next_batch", fail)
    with pytest.raises(RuntimeError, match="loader died"):
        harness.trainer.train()
    assert not harness.trainer.train()
    assert harness.learner.taken == []
