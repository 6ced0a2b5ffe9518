"""What `isles up` passes to a user's script, what it refuses, and when it restarts it."""

from itertools import count

import pytest

from isles.ops.cli import main
from isles.ops.cli.options import load_config
from isles.ops.follow.outcome import End, Finalized
from isles.ops.launcher.restart_policy import (
    Active,
    ChildExited,
    Finalize,
    Interrupted,
    Misconfigured,
    Observed,
    RestartPolicy,
    Start,
    Terminate,
    Tick,
)
from isles.ops.launcher.run_config import all_times
from isles.ops.launcher.script import default_run_dir, plan_script
from isles.ops.processes.exit_wait import BUSY_SECONDS_MAX, LEFT_SECONDS_MAX
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import section_models
from isles.proto.config.timeouts import check_times
from isles.proto.errors import ConfigError
from isles.workers.learner import environment


def variables_of(tmp_path, *assignments):
    config = load_config(section_models(), file=None, stated=[], assignments=assignments)
    state = State(address="tcp://127.0.0.1:7700")
    return config, plan_script(["true"], RunFolder(tmp_path), state, config, None).variables


@pytest.mark.parametrize(
    ("line", "text"),
    [
        *(
            (f"{flag} -- true", "only to the built-in worker")
            for flag in (
                "--lr=0.1", "--epochs=2", "--device=cpu", "--parallel=fsdp", "--evaluator", "--save-every=5",
                "--chaos=random", "--set=worker.us-0.step_seconds=1", "--set=worker.checkpoint_seconds=1",
            )
        ),
        ("-- no-such-script.py", "no such program"),
        ("-- bin/torchrun a.py", "--ranks N"),
        ("-- uv run accelerate launch a.py", "--ranks N"),
        ("-- python -m torch.distributed.run a.py", "--ranks N"),
        ("-- no-such-script.py --name torchrun", "no such program"),
        ("--parallel=fsdp", "Add --ranks"),
        ("--set=worker.parallel=ddp", "is for torchrun"),
    ],
)  # fmt: skip
def test_a_setting_that_would_be_ignored_is_refused(line, text, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main.run(["up", *line.split()]) == 2
    assert text in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_a_short_drain_is_not_refused_for_settings_that_a_script_lacks():
    config = load_config(section_models(), file=None, stated=[], assignments=["up.drain_seconds=8"])
    check_times(all_times(config, has_script=True))
    with pytest.raises(ConfigError, match=r"worker\.drain_timeout_seconds"):
        check_times(all_times(config))


def test_a_learner_reads_the_settings_that_were_given(tmp_path, monkeypatch):
    config, variables = variables_of(tmp_path, "sync.preset=diloco", "sync.max_staleness=9", "sync.sync_requests=false")
    for name, value in variables["eu-1"].items():
        monkeypatch.setenv(name, value)
    assert environment.default_sync() == config.sections["sync"]
    assert environment.worker_settings("id").id == "eu-1"
    assert environment.default_budget() is None


def test_gpus_are_assigned_to_the_ranks(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    _, variables = variables_of(tmp_path, "up.workers=3", "up.ranks=2")
    assert [one["CUDA_VISIBLE_DEVICES"] for one in variables.values()] == ["4,5", "6,7", "4,5"]


@pytest.mark.parametrize("line", ["python -u src/train.py a.py", "python -m train", "bin/train --fast"])
def test_the_run_folder_is_named_after_the_script(line):
    assert str(default_run_dir(line.split())) == "runs/train"


def test_a_script_is_restarted_only_after_a_failure():
    policy = RestartPolicy.of([("a", "worker"), ("b", "worker")], drain_seconds=9, stall_seconds=0, has_script=True)
    policy.start(0)
    assert policy.handle(ChildExited("a", 0), 1) == policy.handle(Observed(0.5, 3, asked_at=2), 2) == []
    assert policy.handle(ChildExited("b", 1), 3) == [Start("b")]
    assert policy.handle(ChildExited("b", 0), 4) == []
    assert (policy.handle(Observed(0.6, 4, asked_at=5), 5), policy.status) == ([Finalize()], "finished")
    policy.handle(Misconfigured("another seed"), 6)
    assert (policy.status, policy.text) == ("failed", "another seed")


@pytest.mark.parametrize(
    ("event", "now", "text"),
    [
        (Observed(1.0, 9, asked_at=3), 3, "the budget is reached"),
        (Observed(0.9, 9, asked_at=3), 3, "the script has ended"),
        (Observed(0.9, 9, asked_at=1.5), 3, ""),
        (Tick(), 11, "the script has ended"),
    ],
)
def test_the_progress_after_a_script_s_exit_decides_why_the_run_ended(event, now, text):
    policy = RestartPolicy.of([("a", "worker")], drain_seconds=9, stall_seconds=0, has_script=True)
    policy.start(0)
    policy.handle(Observed(0.8, 8, asked_at=1), 1)
    assert policy.handle(ChildExited("a", 0), 2) == []
    assert (policy.handle(event, now), policy.text) == ([Finalize()] if text else [], text)


def after_the_budget(**is_live):
    policy = RestartPolicy.of([(one, "worker") for one in is_live], drain_seconds=9, stall_seconds=30, has_script=True)
    policy.start(0)
    policy.handle(Observed(1.0, 3, 0, is_live), 0)
    return policy, [order for now in range(100) for name in is_live for order in policy.handle(Active(name), now)]


@pytest.mark.parametrize(
    ("event", "stopped"), [(ChildExited("a", 0), "b"), (ChildExited("a", 1), "b"), (Interrupted(), "ab")]
)
def test_a_script_that_has_left_a_finished_run_is_awaited(event, stopped):
    policy, orders = after_the_budget(a=False, b=True)
    assert (orders, policy.status) == ([], None)
    assert policy.handle(event, 100) == [Terminate(name) for name in stopped]


@pytest.mark.parametrize(
    ("lost", "active_until", "stopped_at", "words"),
    [
        ({"a"}, 0, 60, "did nothing for 60 s"),  # frozen in its training
        ({"a"}, 9e9, BUSY_SECONDS_MAX, "still ran"),
        ((), 0, 900, "did nothing for 900 s"),  # frozen while it saves
        ((), 7200, 8100, "did nothing for 900 s"),
        ((), 9e9, LEFT_SECONDS_MAX, "still ran"),
    ],
)
def test_the_model_is_written_at_once_and_a_script_is_awaited_only_while_it_works(
    lost, active_until, stopped_at, words
):
    policy = RestartPolicy.of([("a", "worker")], drain_seconds=60, stall_seconds=900, has_script=True)
    policy.start(0)
    final = Observed(1.0, 3, 0, {"a": False}, final_versions=(3,), lost=frozenset(lost))
    assert [policy.handle(event, 0) for event in (final, Finalized(), final)] == [[Finalize()], [], []]
    events = ((Active("a") if now <= active_until else Tick(), now) for now in count(0, 4))
    assert next(now for event, now in events if policy.handle(event, now) == [Terminate("a")]) == stopped_at
    assert policy.status == "finished"
    assert words in policy.children["a"].failure


def test_the_shutdown_awaits_an_early_export_and_repeats_one_that_failed():
    policy = RestartPolicy.of([("a", "worker")], drain_seconds=9, stall_seconds=30, has_script=True)
    policy.start(0)
    assert policy.handle(Observed(1.0, 3, 0, {"a": False}, final_versions=(3,)), 0) == [Finalize()]
    assert policy.handle(ChildExited("a", 0), 1) == []
    assert policy.handle(Finalized("the disk is full"), 2) == [Finalize()]
    assert policy.handle(Finalized(), 3) == [End("finished", "the budget is reached")]


@pytest.mark.parametrize(("lost", "status"), [((), None), ({"a"}, "failed")])
def test_a_script_that_leaves_before_the_budget_and_saves_is_no_stall(lost, status):
    policy = RestartPolicy.of([("a", "worker")], drain_seconds=9, stall_seconds=30, has_script=True)
    policy.start(0)
    policy.handle(Observed(0.5, 3, 0, {"a": False}, lost=frozenset(lost)), 0)
    for now in range(100):
        policy.handle(Active("a"), now)
    assert policy.status == status


def test_a_script_that_ignores_the_budget_is_stopped():
    assert after_the_budget(a=True)[1][0] == Terminate("a")


def test_scripts_that_fail_in_turns_at_their_end_do_not_restart_for_ever():
    policy, _ = after_the_budget(a=False, b=False)
    assert policy.handle(ChildExited("a", 1), 100) == [Start("a")]
    assert policy.handle(ChildExited("b", 1), 101) == [Terminate("a")]


def test_a_script_that_repeats_its_error_is_given_up_while_the_other_finishes():
    policy = RestartPolicy.of([("a", "worker"), ("b", "worker")], drain_seconds=9, stall_seconds=0, has_script=True)
    policy.start(0)
    for now in range(3):  # 11 has no special meaning in a user's script
        policy.handle(ChildExited("a", 11), 2 * now)
        policy.handle(Tick(), 2 * now + 1)
    assert (bool(policy.children["a"].failure), policy.status) == (True, None)
    assert (policy.handle(ChildExited("b", 0), 6), policy.status) == ([Finalize()], "finished")
