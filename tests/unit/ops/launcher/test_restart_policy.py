"""Restart backoff, failure conditions and shutdown one."""

from collections.abc import Sequence

import pytest

from isles.ops.follow.outcome import End, Finalized
from isles.ops.launcher.restart_policy import (
    FAILED_DRAIN_SECONDS,
    ChildExited,
    Event,
    Finalize,
    Instruction,
    Interrupted,
    Kill,
    Observed,
    RestartPolicy,
    Start,
    Terminate,
    Tick,
)
from isles.ops.processes.child import BACKOFF_SECONDS, CRASHES_MAX, HEALTHY_SECONDS, REFUSALS_MAX, Role
from isles.ops.processes.pauses import PAUSE_SECONDS
from isles.proto.errors import BrokerLostError, QuarantinedError, RestartError, SplitError, StoreFullError

CHILDREN = (
    ("broker", "broker"),
    ("outer", "outer"),
    ("evaluator", "evaluator"),
    ("us-0", "worker"),
    ("eu-0", "worker"),
)
DRAIN_SECONDS = 60.0


class Harness:
    """A restart policy with a manual clock."""

    def __init__(self, *, stall_seconds: float = 0.0) -> None:
        self.now = 100.0
        self.policy = RestartPolicy.of(CHILDREN, drain_seconds=DRAIN_SECONDS, stall_seconds=stall_seconds)
        self.instructions: list[Instruction] = self.policy.start(self.now)

    def handle(self, event: Event) -> list[Instruction]:
        instructions = self.policy.handle(event, self.now)
        self.instructions += instructions
        return instructions

    def wait(self, seconds: float) -> list[Instruction]:
        """Advance the clock with regular ticks, as `isles up` does."""
        instructions, until = [], self.now + seconds
        while self.now < until:
            self.now = min(until, self.now + PAUSE_SECONDS)
            instructions += self.handle(Tick())
        return instructions

    def suspend(self, seconds: float) -> list[Instruction]:
        """Advance the clock without ticks, as between Ctrl-Z and `fg`."""
        self.now += seconds
        return self.handle(Tick())

    def exits(self, child: str, code: int) -> list[Instruction]:
        return self.handle(ChildExited(child, code))

    def fails(self, child: str, code: int = 70, message: str = "bad shape") -> list[Instruction]:
        """Exit after loading a model for two minutes, which resets the counts of crashes and refusals."""
        self.wait(120)
        return self.handle(ChildExited(child, code, message))

    def observes_steps(self, steps: int, rounds: int = 0) -> None:
        self.handle(Observed(0.5, rounds, self.now, work={"us-0": steps}))

    def shut_down(self) -> End:
        self.handle(Finalized())
        self.exits("outer", 0)
        return ends(self.exits("broker", 0))[0]

    def observes(self, progress: float, rounds: int = 1) -> list[Instruction]:
        return self.handle(Observed(progress, rounds, self.now))

    def finish_training(self) -> list[Instruction]:
        self.observes(1.0)
        self.exits("us-0", 0)
        return self.exits("eu-0", 0)


@pytest.fixture
def harness() -> Harness:
    return Harness()


def names(instructions: Sequence[Instruction], kind: type[Start | Terminate | Kill]) -> list[str]:
    return [one.child for one in instructions if isinstance(one, kind)]


def ends(instructions: Sequence[Instruction]) -> list[End]:
    return [one for one in instructions if isinstance(one, End)]


def test_broker_starts_first(harness: Harness) -> None:
    assert names(harness.instructions, Start) == [name for name, _ in CHILDREN]


def test_awaited_text_follows_the_shutdown_stages(harness: Harness) -> None:
    assert harness.policy.awaited == ""
    awaited = []
    for event in (
        Observed(1.0, 1, harness.now),
        ChildExited("us-0", 0),
        ChildExited("eu-0", 0),
        ChildExited("evaluator", 0),
        Finalized(),
        ChildExited("outer", 0),
        ChildExited("broker", 0),
    ):
        harness.handle(event)
        awaited.append(harness.policy.awaited)
    assert awaited == [
        "us-0 and eu-0 to submit remaining work",
        "eu-0 to submit remaining work",
        "the last validation",
        "the model to be saved",
        "outer to end",
        "broker to close the store",
        "",
    ]


def test_awaited_text_names_only_a_few_children() -> None:
    children: list[tuple[str, Role]] = [(f"us-{number}", "worker") for number in range(9)]
    policy = RestartPolicy.of(children, drain_seconds=DRAIN_SECONDS, stall_seconds=0)
    policy.start(0.0)
    policy.handle(Interrupted(), 0.0)
    assert policy.awaited == "us-0, us-1, us-2 and 6 more to submit remaining work"


def test_a_child_that_dies_is_restarted_at_once(harness: Harness) -> None:
    harness.wait(HEALTHY_SECONDS)
    assert harness.exits("us-0", -9) == [Start("us-0")]
    assert harness.policy.num_restarts == 1


def test_consecutive_crashes_back_off(harness: Harness) -> None:
    for delay in BACKOFF_SECONDS:
        instructions = harness.exits("outer", 1)
        if delay:
            assert instructions == []
            assert harness.wait(delay * 0.99) == []
            assert harness.wait(delay * 0.01) == [Start("outer")]
        else:
            assert instructions == [Start("outer")]


def test_ten_healthy_seconds_make_the_next_restart_immediate_again(harness: Harness) -> None:
    harness.exits("outer", 1)
    harness.exits("outer", 1)
    harness.wait(BACKOFF_SECONDS[1])
    harness.wait(HEALTHY_SECONDS)
    assert harness.exits("outer", 1) == [Start("outer")]


def test_crash_loop_fails_the_run(harness: Harness) -> None:
    for _ in range(CRASHES_MAX):
        instructions = harness.exits("outer", 1)
        while harness.policy.status is None and not harness.policy.children["outer"].is_running:
            harness.wait(1.0)
    assert harness.policy.status == "failed"
    assert "outer died" in harness.policy.text
    assert names(instructions, Terminate) == ["us-0", "eu-0"]


def test_broker_with_full_disk_is_retried_without_limit(harness: Harness) -> None:
    for _ in range(3 * CRASHES_MAX):
        harness.exits("broker", StoreFullError.exit_code)
        harness.wait(BACKOFF_SECONDS[-1])
        assert harness.policy.children["broker"].is_running
    harness.wait(HEALTHY_SECONDS)
    assert harness.exits("broker", 1) == [Start("broker")], "once there was room it is like any other"


def test_quarantined_worker_does_not_affect_the_others(harness: Harness) -> None:
    for _ in range(3 * CRASHES_MAX):
        harness.exits("us-0", QuarantinedError.exit_code)
        harness.observes(0.5, rounds=harness.policy.rounds + 1)
        harness.wait(BACKOFF_SECONDS[-1])
        assert harness.policy.children["us-0"].is_running, "it is tried for as long as the run takes"
        harness.exits("us-0", QuarantinedError.exit_code)
        harness.wait(BACKOFF_SECONDS[-1])
    harness.exits("us-0", QuarantinedError.exit_code)
    harness.exits("us-0", QuarantinedError.exit_code)
    harness.observes(1.0)
    harness.exits("eu-0", 0)
    assert harness.policy.status == "finished", "and not waited for at the end"


def test_a_worker_that_lost_its_broker_is_restarted_and_never_given_up(harness: Harness) -> None:
    for _ in range(2 * CRASHES_MAX):
        harness.fails("us-0", BrokerLostError.exit_code, "the broker has not answered")
        assert harness.policy.children["us-0"].is_running
    assert harness.policy.status is None


@pytest.mark.parametrize("code", [2, 3, 4, 6])
def test_refused_child_has_limited_retries(harness: Harness, code: int) -> None:
    for _ in range(REFUSALS_MAX):
        assert harness.policy.status is None
        harness.exits("eu-0", code)
        harness.exits("us-0", code)
        harness.wait(BACKOFF_SECONDS[-1] / 2)
    assert harness.policy.status == "failed"
    assert f"no worker is left: us-0 cannot run (exit code {code}" in harness.policy.text


def test_externally_stopped_worker_is_restarted(harness: Harness) -> None:
    harness.wait(HEALTHY_SECONDS)
    assert harness.exits("us-0", 0) == []
    harness.now += 1
    assert harness.observes(0.5) == [Start("us-0")]


def test_status_requested_before_a_worker_exited_is_ignored(harness: Harness) -> None:
    harness.wait(HEALTHY_SECONDS)
    harness.exits("us-0", 0)
    assert harness.handle(Observed(0.99, 7, harness.now - 0.5)) == []


def test_run_ends_only_when_the_broker_reports_completion(harness: Harness) -> None:
    harness.exits("us-0", 0)
    harness.exits("eu-0", 0)
    assert harness.policy.status is None
    harness.now += 1
    assert harness.observes(1.0)[0] == Terminate("evaluator")


def test_a_finished_run_ends_in_order(harness: Harness) -> None:
    assert harness.finish_training() == [Terminate("evaluator")]
    assert harness.exits("evaluator", 0) == [Finalize()]
    assert harness.handle(Finalized()) == [Terminate("outer")]
    assert harness.exits("outer", 0) == [Terminate("broker")]
    assert harness.exits("broker", 0) == [End("finished", "the budget is reached")]
    assert ends(harness.instructions)[0].exit_code == 0
    assert harness.policy.num_restarts == 0


def test_the_broker_is_still_restarted_while_others_stop(harness: Harness) -> None:
    harness.wait(HEALTHY_SECONDS)
    harness.handle(Interrupted())
    assert harness.exits("broker", -9) == [Start("broker")]


def test_an_interrupt_drains_the_workers_first(harness: Harness) -> None:
    assert harness.handle(Interrupted()) == [Terminate("us-0"), Terminate("eu-0")]
    assert harness.exits("us-0", 0) == []
    assert harness.exits("eu-0", 0) == [Terminate("evaluator")]
    harness.exits("evaluator", 0)
    harness.handle(Finalized())
    harness.exits("outer", 0)
    (end,) = ends(harness.exits("broker", 0))
    assert end.exit_code == 130


def test_interrupt_cancels_a_pending_restart(harness: Harness) -> None:
    harness.exits("us-0", 1)
    harness.exits("us-0", 1)
    harness.handle(Interrupted())
    harness.wait(BACKOFF_SECONDS[-1])
    assert names(harness.instructions, Start).count("us-0") == 2


def test_a_worker_that_does_not_drain_in_time_is_killed(harness: Harness) -> None:
    harness.handle(Interrupted())
    assert harness.wait(DRAIN_SECONDS * 0.9) == []
    assert harness.wait(DRAIN_SECONDS * 0.1) == [Kill("us-0"), Kill("eu-0")]
    harness.exits("us-0", -9)
    assert harness.exits("eu-0", -9) == [Terminate("evaluator")]


def test_a_second_interrupt_kills_everything_at_once(harness: Harness) -> None:
    harness.handle(Interrupted())
    instructions = harness.handle(Interrupted())
    assert names(instructions, Kill) == [name for name, _ in CHILDREN]
    assert ends(instructions)[0].exit_code == 130


def test_worker_that_misses_the_end_is_terminated_then_killed(harness: Harness) -> None:
    harness.observes(1.0)
    harness.exits("us-0", 0)
    assert harness.wait(DRAIN_SECONDS) == [Terminate("eu-0")]
    assert harness.wait(DRAIN_SECONDS) == [Kill("eu-0")]
    assert harness.exits("eu-0", -9) == [Terminate("evaluator")]
    assert harness.policy.status == "finished"


def test_a_run_without_new_rounds_ends_after_the_stall_time() -> None:
    harness = Harness(stall_seconds=300.0)
    harness.observes(0.1, rounds=3)
    harness.wait(299)
    assert harness.observes(0.1, rounds=3) == []
    assert names(harness.wait(1), Terminate) == ["us-0", "eu-0"]
    assert harness.policy.text == "no round was committed for 300 s"


def test_the_stall_time_begins_when_the_awaited_sites_have_joined():
    harness = Harness(stall_seconds=300.0)
    for _ in range(10):
        assert harness.wait(90) == []
        harness.handle(Observed(0.0, 0, harness.now, sites_awaited=1))
    harness.observes(0.0, rounds=0)
    assert harness.wait(299) == []
    assert names(harness.wait(1), Terminate) == ["us-0", "eu-0"]


@pytest.mark.parametrize(("is_validating", "limit"), [(False, DRAIN_SECONDS), (True, 300)])
def test_a_sites_final_validation_may_take_the_stall_time(is_validating, limit):
    harness = Harness(stall_seconds=300.0)
    for _ in range(int(limit) // 10):
        assert harness.handle(Observed(1.0, 9, harness.now, is_validating=is_validating)) == []
        instructions = harness.wait(10)
    assert (names(instructions, Terminate), harness.policy.status) == (["us-0", "eu-0"], "finished")


def test_the_stall_time_covers_long_automatic_cycles():
    harness = Harness(stall_seconds=300.0)
    for rounds, cycle_seconds in ((2, 900.0), (3, 200.0), (3, 0.0)):
        harness.policy.handle(Observed(0.1, rounds, harness.now, cycle_seconds=cycle_seconds), harness.now)
    assert harness.wait(599) == []
    assert names(harness.wait(1), Terminate) == ["us-0", "eu-0"]
    assert harness.policy.text == "no round was committed for 600 s"


def test_uninitialised_run_times_out_sooner_and_names_the_last_warning() -> None:
    harness = Harness(stall_seconds=300.0)
    harness.policy.last_warning = "last warning of us-0: no corpus"
    assert harness.wait(99) == []
    harness.wait(1)
    assert harness.policy.text == "no worker started the run in 100 s; last warning of us-0: no corpus"


def test_a_new_round_resets_the_stall_time() -> None:
    harness = Harness(stall_seconds=300.0)
    for rounds in range(5):
        harness.observes(0.1, rounds=rounds)
        harness.wait(299)
    assert harness.policy.status is None


@pytest.mark.parametrize("rounds", [-1, 3])
def test_launcher_suspension_does_not_count_as_a_stall(rounds: int) -> None:
    harness = Harness(stall_seconds=300.0)
    if rounds >= 0:
        harness.observes(0.1, rounds=rounds)
    harness.wait(60)
    assert harness.suspend(36_000) == []
    assert harness.wait(30) == []
    harness.wait(300)
    assert harness.policy.status == "failed", "a stall is still one"


def test_launcher_suspension_does_not_shorten_the_drain(harness: Harness) -> None:
    harness.handle(Interrupted())
    harness.wait(DRAIN_SECONDS / 2)
    assert harness.suspend(3600) == []
    assert harness.wait(DRAIN_SECONDS * 0.4) == []
    assert harness.wait(DRAIN_SECONDS * 0.1) == [Kill("us-0"), Kill("eu-0")]


def test_launcher_suspension_does_not_shorten_the_finish_timeout(harness: Harness) -> None:
    harness.observes(1.0)
    assert harness.suspend(3600) == []
    assert names(harness.wait(DRAIN_SECONDS), Terminate) == ["us-0", "eu-0"]


def test_failed_run_has_a_short_shutdown_timeout(harness: Harness) -> None:
    for _ in range(REFUSALS_MAX):
        harness.exits("outer", 2)
        harness.wait(BACKOFF_SECONDS[2])
    assert names(harness.wait(FAILED_DRAIN_SECONDS), Kill) == ["us-0", "eu-0"]


def test_results_that_cannot_be_written_make_the_run_fail(harness: Harness) -> None:
    harness.finish_training()
    harness.exits("evaluator", 0)
    harness.handle(Finalized(fault="the disk is full"))
    harness.exits("outer", 0)
    (end,) = ends(harness.exits("broker", 0))
    assert (end.status, end.text, end.exit_code) == ("failed", "the disk is full", 1)


def test_no_instructions_after_the_end(harness: Harness) -> None:
    harness.handle(Interrupted())
    harness.handle(Interrupted())
    assert harness.exits("broker", -9) == []
    assert harness.wait(1e6) == []


def test_run_ends_after_any_kind_of_exit(harness: Harness) -> None:
    """A child that ignores every request is killed in the end."""
    harness.handle(Interrupted())
    for _ in range(40):
        instructions = harness.wait(DRAIN_SECONDS)
        for name in names(instructions, Kill):
            harness.exits(name, -9)
        if Finalize() in harness.instructions and not ends(harness.instructions):
            harness.handle(Finalized(fault="nobody answered"))
        if ends(harness.instructions):
            break
    assert ends(harness.instructions) == [End("interrupted", "stopped as asked; nobody answered")]


@pytest.mark.parametrize(("rounds", "limit"), [((), 1200), ((7,), 1800), ((7, 8), 900)])
def test_ranks_that_load_in_turns_get_more_time_until_the_first_round(rounds, limit):
    harness = Harness(stall_seconds=900)
    harness.policy.num_load_turns = 4
    for count in rounds:
        harness.observes(0.1, count)
    harness.wait(limit - 1)
    assert harness.policy.status is None
    harness.wait(2)
    assert harness.policy.status == "failed"


@pytest.mark.parametrize("code", [1, 2, 70, -6, -11])
def test_the_same_error_three_times_stops_a_worker_and_the_last_worker_ends_the_run(harness, code):
    assert [harness.fails("us-0", code) for _ in range(3)] == [[Start("us-0")], [Start("us-0")], []]
    assert (harness.wait(600), harness.policy.status) == ([], None)
    for _ in range(3):
        harness.fails("eu-0", code)
    assert (harness.policy.status, harness.policy.culprit) == ("failed", "eu-0")
    assert harness.policy.text.startswith("no worker is left: eu-0 failed 3 times with the same error")


@pytest.mark.parametrize("code", [-9, -15, 137, 143, 5, 7, 9, 11])
def test_kills_lost_links_and_waits_do_not_count_as_repeated_errors(harness, code):
    assert all(harness.fails("us-0", code) == [Start("us-0")] for _ in range(10))


def test_errors_are_compared_without_their_numbers_and_counted_across_other_exits(harness):
    for code, message in ((70, "at 0x7f3a in 2 s"), (70, "other"), (-9, ""), (70, "rank 1: at 0x55bc in 13 s")):
        assert harness.fails("us-0", code, message) == [Start("us-0")]
    assert harness.fails("us-0", 70, "at 0x1 in 4 s") == []


@pytest.mark.parametrize(
    ("observations", "is_stopped"),
    [
        (lambda start: [(10 * start, 0)], False),  # new steps
        (lambda start: [(2, start), (9, start + 1)], False),  # no checkpoint, but rounds are committed
        (lambda start: [(2, 5), (9, 5)], True),  # the same steps again
        (lambda start: [(0, start), (500, start + 1)], True),  # only restores its checkpoint, while others train
    ],
)
def test_only_progress_resets_the_count_of_an_error(harness, observations, is_stopped):
    for start in range(1, 4):
        for steps, rounds in observations(start):
            harness.observes_steps(steps, rounds)
        harness.fails("us-0")
    assert harness.policy.children["us-0"].is_running != is_stopped


def test_a_worker_without_memory_stops_alone_and_is_not_awaited(harness):
    assert harness.exits("us-0", 10) == harness.observes(0.5) == harness.observes(1.0) == []
    assert harness.policy.awaited == "eu-0 to submit remaining work"
    assert harness.exits("eu-0", 0) == [Terminate("evaluator")]
    harness.exits("evaluator", 0)
    assert harness.shut_down() == End("finished", "the budget is reached")


def test_invited_learners_keep_a_run_without_local_workers_going(harness):
    harness.handle(Observed(0.5, 1, harness.now, {"guest": True}))
    assert harness.exits("us-0", 10) == harness.exits("eu-0", 10) == []
    harness.handle(Observed(0.5, 1, harness.now, {"guest": False}))
    assert harness.policy.status == "failed"


def test_a_run_ends_if_it_loses_a_required_learner(harness):
    harness.policy.num_required = 2
    harness.exits("us-0", 10)
    assert harness.policy.text == "--require-learners 2 cannot be met: us-0 ran out of memory"


def test_an_outer_without_memory_ends_the_run(harness):
    harness.exits("outer", 10)
    assert (harness.policy.status, harness.policy.text) == ("failed", "outer ran out of memory")


def test_a_requested_restart_is_always_immediate(harness):
    assert all(harness.exits("us-0", RestartError.exit_code) == [Start("us-0")] for _ in range(2 * CRASHES_MAX))


@pytest.mark.parametrize(("code", "seconds"), [(10, 1), (3, 1), (70, 120), (-9, 1)])
def test_a_run_finishes_without_its_evaluator(harness, code, seconds):
    for _ in range(200):
        harness.wait(seconds)
        if harness.policy.children["evaluator"].is_running:
            harness.exits("evaluator", code)
    assert harness.policy.children["evaluator"].failure
    assert harness.finish_training() == [Finalize()]
    assert harness.shut_down() == End("finished", "the budget is reached", has_lost_evaluator=True)


@pytest.mark.parametrize("has_finished", [False, True])
def test_an_evaluator_with_another_split_fails_the_run(harness, has_finished):
    if has_finished:
        harness.finish_training()
    harness.handle(ChildExited("evaluator", 2, "The task splits its data differently", SplitError.__name__))
    assert (harness.policy.status, harness.policy.culprit) == ("failed", "evaluator")


def test_a_failure_of_the_last_validation_is_recorded(harness):
    harness.finish_training()
    assert harness.exits("evaluator", 10) == [Finalize()]
    assert harness.shut_down() == End("finished", "the budget is reached", has_lost_evaluator=True)


@pytest.mark.parametrize(("num_good_steps", "is_given_up"), [(20, True), (1000, False)])
def test_a_few_contributions_after_each_restart_do_not_save_a_nan_worker(num_good_steps, is_given_up):
    run = Harness()
    for rounds in range(3):
        for steps, not_finite in ((1, ()), (num_good_steps, ()), (num_good_steps + 50, ("us-0",))):
            run.wait(1)
            fields = {"work": {"us-0": run.now}, "steps": {"us-0": steps}, "not_finite": frozenset(not_finite)}
            run.handle(Observed(0.5, rounds, run.now, **fields))
        run.fails("us-0")
    assert bool(run.policy.children["us-0"].failure) == is_given_up


def test_a_model_that_the_run_cannot_follow_fails_the_run_without_a_restart() -> None:
    harness = Harness()
    message = "ManifestError: Parameter 'bias' is a tensor that was frozen or absent"
    assert Start("us-0") not in harness.handle(ChildExited("us-0", 1, message, "ManifestError"))
    assert (harness.policy.status, harness.policy.culprit) == ("failed", "us-0")


@pytest.mark.parametrize("error", ["ScriptError", "ManifestError"])
@pytest.mark.parametrize("seconds", [0, DRAIN_SECONDS], ids=["leaving", "terminated"])
@pytest.mark.parametrize("code", [1, -15], ids=["its own exit", "overtaken by SIGTERM"])
def test_a_refusal_fails_the_run_even_after_the_budget(harness: Harness, error: str, seconds: float, code) -> None:
    harness.observes(1.0)
    harness.exits("eu-0", 0)
    harness.wait(seconds)
    assert harness.policy.status == ("finished" if seconds else None)
    assert Start("us-0") not in harness.handle(ChildExited("us-0", code, "It is wrong.", error))
    assert (harness.policy.status, harness.policy.culprit) == ("failed", "us-0")


@pytest.mark.parametrize("error", ["ManifestMismatchError", "SameBatchesError"])
@pytest.mark.parametrize("is_late", [False, True])
def test_a_refused_copy_fails_the_run_unless_it_started_in_mid_run(error: str, is_late: bool) -> None:
    harness = Harness()
    if is_late:
        harness.handle(Observed(0.5, 7, harness.now))
        harness.handle(ChildExited("us-0", -9))
    harness.handle(ChildExited("us-0", 1, "This worker differs.", error))
    assert (harness.policy.status, harness.policy.culprit) == ((None, "") if is_late else ("failed", "us-0"))


@pytest.mark.parametrize(("code", "num_crashes", "seconds"), [(1, 1, 4), (-9, 2, 4), (1, 2, 240)])
def test_a_crash_is_shown_until_the_worker_has_proved_to_work(harness, code, num_crashes, seconds):
    for _ in range(num_crashes):
        harness.observes_steps(harness.now)
        harness.fails("us-0", code)
    crash, crashed_at = harness.policy.children["us-0"].crash, harness.now
    harness.observes_steps(harness.now)  # the last contribution of the process that has crashed
    assert crash.text.endswith("): bad shape")
    while crash.text:
        harness.wait(4)
        harness.observes_steps(harness.now)
    assert harness.now - crashed_at == seconds
