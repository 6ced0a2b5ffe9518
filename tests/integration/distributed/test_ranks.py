"""Learners of several ranks. Each test sends the function above it to all ranks; rank 0 hosts broker and outer."""

import json
import math
import threading
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch
from integration.distributed.forms import BATCH, Job, adam, device, mesh
from integration.learner.conftest import Cluster
from integration.learner.test_after_rollback import roll_back
from integration.learner.test_optimizer_copies import ScheduleFree
from torch import distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial

from isles import Budget, Learner, SyncSettings
from isles.ops.admin.rescue import find_rescue
from isles.ops.admin.stored_parameters import read_parameters
from isles.proto.errors import BrokerLostError, ConfigError, FencedError, ManifestError, UnreachableError, UsageError
from isles.proto.messages import ChangeRate, Fenced, LowerBudget, RaiseBudget
from isles.proto.run.manifest import Manifest
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner import checkpoint
from isles.workers.learner.distributed import rank_model
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.tensors.dtensors import local

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

TOLERANCE = 1e-5
"""Absolute, on parameters near 1. The forms differ only in the order of float32 sums."""
STEPS = 18
STRIPED = ("embed.weight", "down.weight")
"""One is tied, and the other is split by columns under tensor parallelism."""
OPTIMIZERS = {
    "adam": adam,
    "copies": lambda parameters: ScheduleFree(parameters, lr=0.1),
    "two": lambda parameters: [adam(parameters[:2]), torch.optim.SGD(parameters[2:], lr=0.01, momentum=0.9)],
}


def with_stripes(specs, aliases, sync):
    return Manifest.build(specs, aliases, sync.num_fragments, dict.fromkeys(STRIPED, min(2, sync.num_fragments)))


@contextmanager
def run(folder, cluster=None, **settings):
    """Yield the arguments of a learner in a deterministic run. A folder that has a run continues it."""
    exact = {"codec_up": "fp32", "codec_down": "fp32", "is_deterministic": True, "overlap_steps": 1, "quorum": 1}
    sync = SyncSettings(**{"num_fragments": 2, "interval_steps": 4, **exact, **settings})
    cluster = cluster or Cluster(Path(folder, "store"))
    try:
        if dist.get_rank() == 0:
            cluster.start_broker()
            cluster.start_outer()
        budget = Budget(tokens=STEPS * BATCH)
        with (
            mock.patch("isles.workers.learner.tensors.flat.BUCKET_VALUES", 50),
            mock.patch("isles.workers.learner.comm.new_run.split_model", with_stripes),
        ):
            yield {"learner": "node", "sync": sync, "budget": budget, "connect": cluster.transport.connect}
    finally:
        cluster.close()


def train(folder, form, options, until=None):
    """Train to the budget, or to step `until` and a checkpoint. A plain learner uses rank 0 only."""
    if form == "plain" and dist.get_rank() > 0:
        return None
    with run(folder, apply_rule=options.pop("rule", "rebase")) as arguments:
        optimizer, dtype = OPTIMIZERS[options.pop("optimizer", "adam")], getattr(torch, options.pop("dtype", "float32"))
        job = Job(form, optimizer=optimizer, dtype=dtype, **options)
        with job.join(**arguments, checkpoint_dir=Path(folder, "checkpoint")) as learner:
            first = {"first_step": learner.num_steps, "first_values": job.values()}
            while not learner.budget_reached and learner.num_steps != until:
                job.train()
        shared = [learner.name, learner.num_steps, learner.tokens, learner.versions, learner.record.manifest_digest]
        return {**first, "values": job.values(), "shared": shared, "data_rank": learner.data_rank}


def assert_match(results, expected):
    values = {}
    for result in filter(None, results):
        assert result["shared"] == expected["shared"]
        for name, found in result["values"].items():
            assert values.setdefault(name, found) == found, "replicas are bit-equal"
    assert values.keys() == expected["values"].keys()
    for name, found in values.items():
        assert found == pytest.approx(expected["values"][name], abs=TOLERANCE, rel=0), name


@pytest.mark.parametrize(
    ("form", "data_ranks", "options"),
    [
        ("ddp", [0, 1], {}),
        ("manual", [0, 1], {}),
        ("fsdp", [0, 1], {}),
        ("tp", [0, 0], {}),
        ("pipeline", [0, 0], {"is_tied": False}),
        ("hsdp", [0, 1, 2, 3], {}),
        pytest.param("fsdp_tp", [0, 0, 1, 1], {}, marks=pytest.mark.soak),
        pytest.param("pipeline_fsdp", [0, 1, 0, 1], {"is_tied": False}, marks=pytest.mark.soak),
        pytest.param("ddp", [0, 1], {"rule": "blend"}, marks=pytest.mark.soak),
        pytest.param("fsdp", [0, 1], {"rule": "blend"}, marks=pytest.mark.soak),
        pytest.param("ddp", [0, 1], {"optimizer": "copies"}, marks=pytest.mark.soak),
        ("fsdp", [0, 1], {"optimizer": "copies"}),
    ],
)
def test_each_form_matches_a_single_process(ranks, tmp_path, form, data_ranks, options):
    pool = ranks(len(data_ranks))
    expected = pool.run(train, tmp_path / "plain", "plain", options)[0]
    results = pool.run(train, tmp_path / form, form, options)
    assert expected["shared"][1:3] == [STEPS, STEPS * BATCH]
    assert min(expected["shared"][3].values()) >= 4
    assert [result["data_rank"] for result in results] == data_ranks
    assert_match(results, expected)


@pytest.mark.parametrize(
    ("lives", "options"),
    [
        ([("plain", 2), ("fsdp", 2), ("fsdp", 4), ("fsdp_tp", 4), ("ddp", 2), ("plain", 2)], {}),
        ([("tp", 2), ("pipeline", 2), ("hsdp", 4), ("pipeline_fsdp", 4), ("plain", 2)], {"is_tied": False}),
        pytest.param([("fsdp", 2), ("ddp", 2), ("fsdp", 4)], {"optimizer": "copies"}, marks=pytest.mark.soak),
        pytest.param(
            [("plain", 2), ("fsdp", 2), ("ddp", 2), ("plain", 2)], {"optimizer": "two"}, marks=pytest.mark.soak
        ),
    ],
)
def test_a_checkpoint_resumes_in_another_form(ranks, tmp_path, lives, options):
    for number, (form, size) in enumerate(lives):
        expected = ranks().run(train, tmp_path / "plain", "plain", options, 3 * number + 3)[0]
        results = ranks(size).run(train, tmp_path / "changing", form, options, 3 * number + 3)
        assert results[0]["first_step"] == 3 * number
        assert_match(results, expected)
        steps = {path.name.split("-")[1] for path in (tmp_path / "changing/checkpoint").glob("*.safetensors")}
        assert steps == {str(3 * number + 3)}, "older files are deleted"


@pytest.mark.parametrize("dtype", ["bfloat16", pytest.param("float64", marks=pytest.mark.soak)])
def test_shards_of_other_dtypes_and_buffers_resume_bit_for_bit(ranks, tmp_path, dtype):
    options = {"dtype": dtype, "has_norm": True}
    before = ranks().run(train, tmp_path, "fsdp", options, 6)
    after = ranks().run(train, tmp_path, "fsdp", options, 7)
    assert after[0]["first_step"] == 6
    assert after[0]["first_values"] == after[1]["first_values"] == before[0]["values"]
    rescued, stored = find_rescue(tmp_path / "checkpoint").parameters, read_parameters(tmp_path / "store")
    torch.testing.assert_close(rescued.tensors(), stored.tensors(), rtol=0, atol=0)


def test_a_damaged_shard_discards_the_checkpoint_on_all_ranks(ranks, tmp_path):
    ranks().run(train, tmp_path, "fsdp", {}, 3)
    path = next((tmp_path / "checkpoint").glob("*rank1*"))
    path.write_bytes(path.read_bytes()[:-4] + b"oops")
    assert [result["first_step"] for result in ranks().run(train, tmp_path, "fsdp", {}, 3)] == [0, 0]


def fill_the_disk_of_one_rank(folder):
    with run(folder) as arguments:
        job, log = Job("fsdp"), mock.Mock()
        with job.join(**arguments, checkpoint_dir=Path(folder, "checkpoint"), log=log) as learner:
            job.train()
            if dist.get_rank() == 1:
                with mock.patch("isles.workers.learner.checkpoint.save_file", side_effect=OSError("disk full")):
                    learner.drain()
    return [call.args[0] for call in log.warning.call_args_list]


def test_a_failed_shard_keeps_the_old_checkpoint(ranks, tmp_path):
    ranks().run(train, tmp_path, "fsdp", {}, 3)
    files = set((tmp_path / "checkpoint").iterdir())
    assert "checkpoint.failed" in ranks().run(fill_the_disk_of_one_rank, tmp_path)[0]
    assert set((tmp_path / "checkpoint").iterdir()) == files


@pytest.mark.parametrize("form", [pytest.param("ddp", marks=pytest.mark.soak), "fsdp"])
def test_batch_norm_statistics_end_equal_on_all_ranks(ranks, tmp_path, form):
    first, second = (result["values"] for result in ranks().run(train, tmp_path, form, {"has_norm": True}))
    assert first == second
    assert first["norm.num_batches_tracked"] == [STEPS]
    assert min(first["norm.running_var"]) > 0
    assert any(first["norm.running_mean"])


def poison_one_rank(folder, form):
    with run(folder) as arguments:
        job = Job(form)
        with job.join(**arguments):
            job.train(5)
            if dist.get_rank() == 1:
                local(job.net.down.weight).detach().fill_(math.nan)
            job.train(12)
            assert all(local(state["exp_avg"]).isfinite().all() for state in job.optimizer.state.values())
            return job.values()


@pytest.mark.parametrize("form", ["ddp", pytest.param("fsdp", marks=pytest.mark.soak)])
def test_nan_on_one_rank_resets_all(ranks, tmp_path, form):
    first, second = ranks().run(poison_one_rank, tmp_path, form)
    assert first == second
    assert all(math.isfinite(value) for values in first.values() for value in values)


def evaluate_between_steps(folder):
    batch = torch.arange(7, device=device())
    with run(folder) as arguments:
        job, plain = Job("fsdp"), Job("plain")
        evaluate = torch.no_grad()(job.model)  # leaves the root's parameters unsharded
        evaluate(batch)
        job.optimizer.register_step_post_hook(lambda *_: evaluate(batch))
        with job.join(**arguments):
            job.train(7)
            evaluate(batch)
        found = evaluate(batch)
        plain.net.load_state_dict({name: one.full_tensor() for name, one in job.net.state_dict().items()})
        torch.testing.assert_close(found, plain.net(batch))


def test_fsdp_computes_with_a_version_that_follows_an_evaluation(ranks, tmp_path):
    ranks().run(evaluate_between_steps, tmp_path)


def use_the_collective_calls(folder):
    rank, stops, seen = dist.get_rank(), [], []
    with run(folder, is_deterministic=False) as arguments:
        job = Job("ddp")
        arguments |= {"learner": None, "should_stop": lambda: bool(stops)}
        learner = job.learner = Learner(job.net, job.optimizer, **arguments)  # the module inside the wrapper
        assert (learner.data_rank, learner.data_world_size) == (rank, 2)
        assert learner.broadcast({rank: b"x" * 5000}) == {0: b"x" * 5000}
        with learner:
            learner.request_shards(2 + rank)
            assert learner.is_awaiting_shards
            while learner.is_awaiting_shards:
                learner.poll()
            shard, _ = learner.shards
            learner.step(3 + rank, {shard: 5 + rank})
            assert (learner.tokens, learner.shards[shard]) == (7, 5)
            while not learner.budget_reached:
                job.train()
                seen.append([learner.progress, learner.versions, repr(learner.workload), job.values()])
            while not learner.flush(1.0):
                seen.append(learner.merged_progress)
            stops += [True] * rank
            assert not learner.stop_requested
            learner.poll()
            stops.clear()
            learner.poll()
            assert learner.stop_requested
        assert learner.is_finished
        assert learner.drain()
        assert learner.broadcast((rank,)) == [0]
        state = learner.state_dict()
        again = job.join(**arguments)
        again.load_state_dict(json.loads(json.dumps(state)))
        with again:
            assert (again.num_steps, again.tokens) == (learner.num_steps, learner.tokens)
    return learner.name, seen, state


def test_all_ranks_see_the_same_learner_in_an_asynchronous_run(ranks, tmp_path):
    first, second = ranks().run(use_the_collective_calls, tmp_path)
    assert first == second


def add_tokens(folder):
    with run(folder) as arguments, Job("ddp").join(**arguments) as learner:
        learner.tokens += 3
        learner.tokens += 4
        before = learner.tokens
        learner.step(1)
        return before, learner.tokens


def test_assigned_tokens_read_back_at_once_on_all_ranks(ranks, tmp_path):
    assert ranks().run(add_tokens, tmp_path) == [[7, 9]] * 2


def wait_for_a_missing_broker(folder):
    arguments = {"connect": Cluster(Path(folder)).transport.connect, "budget": Budget(tokens=1)}
    job = Job("ddp")
    learner = job.join(**arguments)
    learner.broadcast(None)
    learner.engine.options.join_timeout_seconds = 1.0  # the ranks have met, however late one was
    with pytest.raises(UnreachableError, match="No broker answered"):
        learner.start()
    answers = iter([False] * 3)
    with pytest.raises(UnreachableError, match="stopped before"):
        job.join(**arguments, should_stop=lambda: next(answers, dist.get_rank() == 1)).start()


def test_a_long_wait_for_the_broker_ends_alike_on_all_ranks(ranks, tmp_path):
    ranks().run(wait_for_a_missing_broker, tmp_path)


def misuse_at_the_start(folder):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    rank = dist.get_rank()
    with run(folder) as arguments:
        job = Job("ddp")
        for model in (job.model, job.net) if rank == 0 else ():
            with pytest.raises(UsageError, match=r"Ranks \[1\] did not start a Learner"):
                Learner(model, job.optimizer, **arguments, join_timeout_seconds=0.1).start()
        dist.barrier()
        with pytest.raises(ConfigError, match="different worker names"):
            job.join(**arguments | {"learner": f"node-{rank}"}).start()
        with pytest.raises(UsageError, match="Pass a group with all of them"):
            Learner(job.model, job.optimizer, process_group=dist.new_subgroups(1)[0], **arguments).start()
        with pytest.raises(ManifestError, match="ZeroRedundancyOptimizer"):
            Job("ddp", optimizer=lambda held: ZeroRedundancyOptimizer(held, torch.optim.Adam)).join(**arguments).start()
        partial = DTensor.from_local(torch.ones(2, device=device()), mesh(a=2), [Partial()])
        for text, gain in {
            "differs between ranks 0 and 1": nn.Parameter(torch.ones(2) * rank),
            "'extra' differs": nn.Parameter(torch.ones(2) * rank, requires_grad=False),
            "on rank 1, but": nn.Parameter(torch.ones(1 + rank)),
            "unsupported sharding": nn.Parameter(partial),
            "has no values yet": nn.Parameter(torch.ones(2, device="meta" if rank else "cpu")),
        }.items():
            job = Job("manual")
            job.net.extra = gain
            with pytest.raises(ManifestError, match=text):
                job.join(**arguments).start()


def test_unsupported_setups_are_refused_at_the_start(ranks, tmp_path):
    ranks().run(misuse_at_the_start, tmp_path)


def fail_while_training(folder):
    rank = dist.get_rank()
    with run(folder) as arguments:
        job = Job("ddp")
        with pytest.raises(UsageError, match="Invalid step"), job.join(**arguments) as learner:
            learner.step(-rank)
        with pytest.raises(UsageError, match=r"different.*drain.*step"), job.join(**arguments) as learner:
            _ = rank and learner.step(1)
        for failing in (0, 1):
            with pytest.raises(ZeroDivisionError if rank == failing else UnreachableError), job.join(**arguments):
                job.learner.step(1 // abs(rank - failing))
            dist.barrier()  # the process that failed is still alive
        job.join(**arguments).start()
        if rank == 0:
            job.learner.engine.parts.comm_thread.mailbox.post(Fenced())
        with pytest.raises(FencedError):
            job.train()
        job.learner.close()
        for form in ("ddp", "fsdp"):
            job = Job(form)
            job.join(**arguments).start()
            job.train()
            with torch.no_grad():
                job.net.up.bias.add_(rank)
            with pytest.raises(ManifestError, match=r"up\.bias"):
                job.train(8)
            job.learner.close()


def test_an_error_on_one_rank_reaches_all(ranks, tmp_path):
    ranks().run(fail_while_training, tmp_path)


def meet_after_a_rank_died_waiting():
    for early in (0, 1):
        if dist.get_rank() == early:
            with mock.patch("time.sleep", side_effect=SystemExit), pytest.raises(SystemExit):
                Channel([0, 1], 100)
        dist.barrier()
        if dist.get_rank() != early:
            with pytest.raises(UsageError, match=rf"Ranks \[{early}\] did not start"):
                Channel([0, 1], 0)
        dist.barrier()
        channel = Channel([0, 1], 100)
        assert channel.broadcast(dist.get_rank()) == 0
        dist.barrier()


def test_ranks_ignore_what_an_earlier_attempt_left_in_the_store(ranks):
    ranks().run(meet_after_a_rank_died_waiting)


def wrap_after_the_start(folder):
    with run(folder) as arguments:
        job = Job("plain")
        if dist.get_rank() == 0:
            job.join(**arguments).start()
        job.model = nn.parallel.DistributedDataParallel(job.net)
        if dist.get_rank() == 0:
            with pytest.raises(UsageError, match=r"wrapped for ranks \[0, 1\] after"):
                job.learner.step(1)
            job.learner.close()


def test_a_late_ddp_wrapper_is_refused_at_the_first_step(ranks, tmp_path):
    ranks().run(wrap_after_the_start, tmp_path)


def shard_over_a_part_of_the_mesh(folder):
    with run(folder) as arguments:

        def learner(over, group=None):
            model = fully_shard(nn.Linear(2, 2), mesh=over)
            return Learner(model, adam(model.parameters()), process_group=group, **arguments)

        stage = mesh(pp=2, dp=1)["dp"]
        with pytest.raises(UsageError, match="may be one pipeline stage"):
            learner(stage).start()
        assert learner(stage, stage.get_group()).broadcast(dist.get_rank()) == dist.get_rank()
        for over in (mesh(dp=1, cp=2)._flatten("both"), mesh(dp=1, cp=2)["dp"]):
            with pytest.raises(ManifestError, match="context parallelism"):
                learner(over, dist.group.WORLD).start()
        assert learner(mesh(pp=1, dp=2, cp=1)["dp"]).data_world_size == 2


def test_lone_stages_and_context_parallelism_are_refused(ranks, tmp_path):
    ranks().run(shard_over_a_part_of_the_mesh, tmp_path)


def split_the_optimizer_state(folder):
    with run(folder) as arguments:
        job = Job("ddp")
        job.join(**arguments, checkpoint_dir=Path(folder, "checkpoint"), checkpoint_seconds=3600).start()
        job.train()
        for parameter in list(job.optimizer.state)[dist.get_rank() :: 2]:
            del job.optimizer.state[parameter]
        with pytest.raises(ConfigError, match="same state on all ranks"):
            job.learner.drain()
        job.learner.close()


def test_optimizer_state_that_differs_between_replicas_is_not_checkpointed(ranks, tmp_path):
    ranks().run(split_the_optimizer_state, tmp_path)
    assert not (tmp_path / "checkpoint" / checkpoint.INDEX_NAME).exists()


class SkippingClock(SystemClock):
    skipped = 0.0

    def now(self):
        return super().now() + self.skipped

    def skip(self, *_, **__):
        self.skipped += 1000


def read_the_checkpoint_slowly(folder):
    clock = SkippingClock()
    with (
        run(folder) as arguments,
        mock.patch("isles.workers.learner.session.resume.read_checkpoint", clock.skip),
        Job("ddp").join(**arguments, checkpoint_dir=Path(folder, "checkpoint"), clock=clock),
    ):
        return clock.skipped


def test_reading_a_checkpoint_does_not_count_toward_the_join_timeout(ranks, tmp_path):
    assert ranks().run(read_the_checkpoint_slowly, tmp_path) == [1000, 0]


class LazyThread(threading.Thread):
    """Does its work only when it is waited for."""

    def start(self):
        self.work = [self.run]

    def join(self, _timeout):
        while self.work:
            self.work.pop()()


def write_the_checkpoint_slowly(folder):
    with run(folder) as arguments, mock.patch.object(checkpoint, "threading", mock.Mock(Thread=LazyThread)):
        job, path = Job("ddp"), Path(folder, "checkpoint")
        with job.join(**arguments, checkpoint_dir=path) as learner:
            learner.drain(0)
            return (path / checkpoint.INDEX_NAME).exists()


def test_no_rank_leaves_drain_before_the_checkpoint_is_written(ranks, tmp_path):
    assert ranks().run(write_the_checkpoint_slowly, tmp_path) == [True, True]


def drain_with_open_contributions(folder):
    """Return, for each shard file that the leader writes, the tokens that it has not submitted by then."""
    cluster, unsent = Cluster(Path(folder, "store")), []

    def write(*arguments, write_shard=rank_model.write_shard):
        if dist.get_rank() == 0:
            states = learner.engine.parts.machine.fragments
            unsent.append(sum(one.tokens - (one.open.tokens if one.open else 0) for one in states))
        write_shard(*arguments)

    with run(folder, cluster, overlap_steps=3) as arguments, mock.patch.object(rank_model, "write_shard", write):
        job = Job("fsdp")
        with job.join(**arguments, checkpoint_dir=Path(folder, "checkpoint")) as learner:
            job.train(5)
    return unsent


def test_sharded_ranks_submit_their_work_before_they_write_their_files(ranks, tmp_path):
    assert set(ranks().run(drain_with_open_contributions, tmp_path)[0]) == {0}


def end_with_the_final_weights(folder, form, dtype):
    cluster, exported = Cluster(Path(folder, "store")), None
    with run(folder, cluster, codec_up="int8", is_deterministic=False) as arguments:
        job = Job(form, dtype=getattr(torch, dtype), has_norm=True)
        with job.join(**arguments) as learner:
            job.train(STEPS)
            if dist.get_rank() == 0:
                cluster.ask(RaiseBudget(budget=Budget(tokens=2 * STEPS * BATCH)))
            while learner.budget_reached:
                learner.flush(0.05)
            assert (learner.record.budget.tokens, learner.progress) == (2 * STEPS * BATCH, 0.5)
            job.train(STEPS)
            assert learner.load_final_weights()
        if dist.get_rank() == 0:
            tensors = cluster.parameters(learner.record).tensors()
            exported = {name: one.double().flatten().tolist() for name, one in tensors.items()}
    return job.values(), exported


@pytest.mark.parametrize(
    ("form", "dtype"),
    [("ddp", "float32"), pytest.param("fsdp", "float32", marks=pytest.mark.soak), ("fsdp", "bfloat16")],
)
def test_all_ranks_follow_a_raised_budget_and_hold_the_final_weights(ranks, tmp_path, form, dtype):
    (first, exported), (second, _) = ranks().run(end_with_the_final_weights, tmp_path, form, dtype)
    assert first == second
    assert first.keys() - exported.keys() == {"up.bias"}, "it is frozen"
    assert {name: first[name] for name in exported} == exported


def follow_the_operator(folder, form):
    cluster = Cluster(Path(folder, "store"))
    with run(folder, cluster, is_deterministic=False) as arguments:
        arguments.update(task="gpt", checkpoint_dir=Path(folder, "checkpoint"))
        job = Job(form)
        initial = job.values()
        with job.join(**arguments) as learner:
            job.train(6)
            while not learner.flush(0.05):
                pass
            job.train(1)
            lowered = learner.record.budget.amount - 1
            if dist.get_rank() == 0:
                roll_back(cluster)
                cluster.ask(ChangeRate(learning_rate=0.5))
                cluster.ask(LowerBudget(amount=lowered))
            while not (learner.record.rollbacks and learner.record.budget_cuts):
                learner.flush(0.05)
            assert (learner.record.learning_rate, learner.record.budget.amount) == (0.5, lowered)
            assert (job.values(), job.optimizer.state, learner.progress) == (initial, {}, 0)
            job.train(5)
        if dist.get_rank() == 0:
            roll_back(cluster)
        with job.join(**arguments) as learner:
            assert (job.values(), job.optimizer.state, learner.progress) == (initial, {}, 0)
            return learner.num_steps


@pytest.mark.parametrize("form", ["ddp", pytest.param("fsdp", marks=pytest.mark.soak)])
def test_all_ranks_follow_a_rollback_and_a_new_rate_and_budget(ranks, tmp_path, form):
    assert ranks().run(follow_the_operator, tmp_path, form) == [12, 12]


def lose_the_broker(folder):
    cluster = Cluster(Path(folder, "store"))
    with run(folder, cluster, is_deterministic=False) as arguments:
        arguments["checkpoint_dir"] = Path(folder, "checkpoint")
        job = Job("fsdp")
        with job.join(**arguments) as learner:
            cluster.kill_broker()
            learner.engine.options.broker_timeout_seconds = 0.2
            with pytest.raises(BrokerLostError):
                job.train(10**6)
    with (
        run(folder, is_deterministic=False) as arguments,
        Job("fsdp").join(**arguments, checkpoint_dir=Path(folder, "checkpoint")) as again,
    ):
        return learner.num_steps, again.num_steps


def test_all_ranks_checkpoint_and_stop_without_a_broker(ranks, tmp_path):
    (taken, kept), other = ranks().run(lose_the_broker, tmp_path)
    assert other == [taken, kept]
    assert taken == kept > 0
