"""Restart backoff, failure conditions and shutdown order."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from isles.ops.launcher.restart_policy import (
    BACKOFF_SECONDS,
    CRASHES_MAX,
    FAILED_DRAIN_SECONDS,
    HEALTHY_SECONDS,
    PAUSE_SECONDS,
    REFUSALS_MAX,
    ChildExited,
    End,
    Event,
    Finalize,
    Finalized,
    Instruction,
    Interrupted,
    Kill,
    Observed,
    RestartPolicy,
    Role,
    Start,
    Terminate,
    Tick,
)
from isles.proto.errors import BrokerLostError, QuarantinedError, RestartError, StoreFullError

CHILDREN = (
    ("broker", "broker"),
    ("outer", "outer"),
    ("evaluator", "evaluator"),
    ("us-0", "worker"),
    ("eu-0", "worker"),
)
DRAIN_SECONDS = 60.0


class World:
    """A supervision and a clock that moves when told to."""

    def __init__(self, *, stall_seconds: float = 0.0) -> None:
        self.now = 100.0
        self.supervision = RestartPolicy.of(CHILDREN, drain_seconds=DRAIN_SECONDS, stall_seconds=stall_seconds)
        self.orders: list[Instruction] = self.supervision.start(self.now)

    def handle(self, event: Event) -> list[Instruction]:
        orders = self.supervision.handle(event, self.now)
        self.orders += orders
        return orders

    def wait(self, seconds: float) -> list[Instruction]:
        """Looks all the time, as `isles up` does."""
        orders, until = [], self.now + seconds
        while self.now < until:
            self.now = min(until, self.now + PAUSE_SECONDS)
            orders += self.handle(Tick())
        return orders

    def stand_still(self, seconds: float) -> list[Instruction]:
        """Ctrl-Z, and `fg` some time later."""
        self.now += seconds
        return self.handle(Tick())

    def exits(self, child: str, code: int) -> list[Instruction]:
        return self.handle(ChildExited(child, code))

    def fails(self, child: str, code: int = 70, message: str = "bad shape") -> list[Instruction]:
        """Exit after loading a model for two minutes, which resets the counts of crashes and refusals."""
        self.wait(120)
        return self.handle(ChildExited(child, code, message))

    def sees_steps(self, steps: int, rounds: int = 0) -> None:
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
def world() -> World:
    return World()


def names(orders: Sequence[Instruction], kind: type[Start | Terminate | Kill]) -> list[str]:
    return [order.child for order in orders if isinstance(order, kind)]


def ends(orders: Sequence[Instruction]) -> list[End]:
    return [order for order in orders if isinstance(order, End)]


def test_everything_is_started_broker_first(world: World) -> None:
    assert names(world.orders, Start) == [name for name, _ in CHILDREN]


def test_what_the_end_waits_for_is_told_at_every_stage(world: World) -> None:
    assert world.supervision.awaited == ""
    told = []
    for event in (
        Observed(1.0, 1, world.now),
        ChildExited("us-0", 0),
        ChildExited("eu-0", 0),
        ChildExited("evaluator", 0),
        Finalized(),
        ChildExited("outer", 0),
        ChildExited("broker", 0),
    ):
        world.handle(event)
        told.append(world.supervision.awaited)
    assert told == [
        "us-0 and eu-0 to submit remaining work",
        "eu-0 to submit remaining work",
        "the last validation",
        "the parameters to be written to a file",
        "outer to end",
        "broker to close the store",
        "",
    ]


def test_of_many_that_are_waited_for_some_are_named() -> None:
    children: list[tuple[str, Role]] = [(f"us-{number}", "worker") for number in range(9)]
    supervision = RestartPolicy.of(children, drain_seconds=DRAIN_SECONDS, stall_seconds=0)
    supervision.start(0.0)
    supervision.handle(Interrupted(), 0.0)
    assert supervision.awaited == "us-0, us-1, us-2 and 6 more to submit remaining work"


def test_a_child_that_dies_is_restarted_at_once(world: World) -> None:
    world.wait(HEALTHY_SECONDS)
    assert world.exits("us-0", -9) == [Start("us-0")]
    assert world.supervision.num_restarts == 1


def test_deaths_in_a_row_are_answered_later_and_later(world: World) -> None:
    for delay in BACKOFF_SECONDS:
        orders = world.exits("outer", 1)
        if delay:
            assert orders == []
            assert world.wait(delay * 0.99) == []
            assert world.wait(delay * 0.01) == [Start("outer")]
        else:
            assert orders == [Start("outer")]


def test_ten_healthy_seconds_make_the_next_restart_immediate_again(world: World) -> None:
    world.exits("outer", 1)
    world.exits("outer", 1)
    world.wait(BACKOFF_SECONDS[1])
    world.wait(HEALTHY_SECONDS)
    assert world.exits("outer", 1) == [Start("outer")]


def test_a_child_that_dies_at_once_again_and_again_ends_the_run_with_a_sentence(world: World) -> None:
    for _ in range(CRASHES_MAX):
        orders = world.exits("outer", 1)
        while world.supervision.status is None and not world.supervision.children["outer"].is_running:
            world.wait(1.0)
    assert world.supervision.status == "failed"
    assert "outer died" in world.supervision.text
    assert names(orders, Terminate) == ["us-0", "eu-0"]


def test_a_broker_that_has_no_room_on_its_disk_is_tried_for_as_long_as_it_takes(world: World) -> None:
    for _ in range(3 * CRASHES_MAX):
        world.exits("broker", StoreFullError.exit_code)
        world.wait(BACKOFF_SECONDS[-1])
        assert world.supervision.children["broker"].is_running
    world.wait(HEALTHY_SECONDS)
    assert world.exits("broker", 1) == [Start("broker")], "once there was room it is like any other"


def test_a_quarantined_worker_costs_the_others_nothing(world: World) -> None:
    for _ in range(3 * CRASHES_MAX):
        world.exits("us-0", QuarantinedError.exit_code)
        world.observes(0.5, rounds=world.supervision.rounds + 1)
        world.wait(BACKOFF_SECONDS[-1])
        assert world.supervision.children["us-0"].is_running, "it is tried for as long as the run takes"
        world.exits("us-0", QuarantinedError.exit_code)
        world.wait(BACKOFF_SECONDS[-1])
    world.exits("us-0", QuarantinedError.exit_code)
    world.exits("us-0", QuarantinedError.exit_code)
    world.observes(1.0)
    world.exits("eu-0", 0)
    assert world.supervision.status == "finished", "and not waited for at the end"


def test_a_worker_that_lost_its_broker_is_restarted_and_never_given_up(world: World) -> None:
    for _ in range(2 * CRASHES_MAX):
        world.fails("us-0", BrokerLostError.exit_code, "the broker has not answered")
        assert world.supervision.children["us-0"].is_running
    assert world.supervision.status is None


@pytest.mark.parametrize("code", [2, 3, 4, 6])
def test_a_refused_child_is_tried_a_few_times_only(world: World, code: int) -> None:
    for _ in range(REFUSALS_MAX):
        assert world.supervision.status is None
        world.exits("eu-0", code)
        world.exits("us-0", code)
        world.wait(BACKOFF_SECONDS[-1] / 2)
    assert world.supervision.status == "failed"
    assert f"no worker is left: us-0 cannot run (exit code {code}" in world.supervision.text


def test_a_worker_that_was_asked_to_leave_by_somebody_else_is_started_again(world: World) -> None:
    world.wait(HEALTHY_SECONDS)
    assert world.exits("us-0", 0) == []
    world.now += 1
    assert world.observes(0.5) == [Start("us-0")]


def test_a_worker_is_not_judged_by_what_was_asked_before_it_ended(world: World) -> None:
    world.wait(HEALTHY_SECONDS)
    world.exits("us-0", 0)
    assert world.handle(Observed(0.99, 7, world.now - 0.5)) == []


def test_workers_that_ended_do_not_end_the_run_before_the_broker_says_it_is_complete(world: World) -> None:
    world.exits("us-0", 0)
    world.exits("eu-0", 0)
    assert world.supervision.status is None
    world.now += 1
    assert world.observes(1.0)[0] == Terminate("evaluator")


def test_a_finished_run_ends_in_order(world: World) -> None:
    assert world.finish_training() == [Terminate("evaluator")]
    assert world.exits("evaluator", 0) == [Finalize()]
    assert world.handle(Finalized()) == [Terminate("outer")]
    assert world.exits("outer", 0) == [Terminate("broker")]
    assert world.exits("broker", 0) == [End("finished", "the budget is reached")]
    assert ends(world.orders)[0].exit_code == 0
    assert world.supervision.num_restarts == 0


def test_the_broker_is_still_restarted_while_others_stop(world: World) -> None:
    world.wait(HEALTHY_SECONDS)
    world.handle(Interrupted())
    assert world.exits("broker", -9) == [Start("broker")]


def test_an_interrupt_drains_the_workers_first(world: World) -> None:
    assert world.handle(Interrupted()) == [Terminate("us-0"), Terminate("eu-0")]
    assert world.exits("us-0", 0) == []
    assert world.exits("eu-0", 0) == [Terminate("evaluator")]
    world.exits("evaluator", 0)
    world.handle(Finalized())
    world.exits("outer", 0)
    (end,) = ends(world.exits("broker", 0))
    assert end.exit_code == 130


def test_a_worker_that_died_before_the_interrupt_is_not_started_for_it(world: World) -> None:
    world.exits("us-0", 1)
    world.exits("us-0", 1)
    world.handle(Interrupted())
    world.wait(BACKOFF_SECONDS[-1])
    assert names(world.orders, Start).count("us-0") == 2


def test_a_worker_that_does_not_drain_in_time_is_killed(world: World) -> None:
    world.handle(Interrupted())
    assert world.wait(DRAIN_SECONDS * 0.9) == []
    assert world.wait(DRAIN_SECONDS * 0.1) == [Kill("us-0"), Kill("eu-0")]
    world.exits("us-0", -9)
    assert world.exits("eu-0", -9) == [Terminate("evaluator")]


def test_a_second_interrupt_kills_everything_at_once(world: World) -> None:
    world.handle(Interrupted())
    orders = world.handle(Interrupted())
    assert names(orders, Kill) == [name for name, _ in CHILDREN]
    assert ends(orders)[0].exit_code == 130


def test_a_worker_that_never_notices_the_end_is_asked_and_then_killed(world: World) -> None:
    world.observes(1.0)
    world.exits("us-0", 0)
    assert world.wait(DRAIN_SECONDS) == [Terminate("eu-0")]
    assert world.wait(DRAIN_SECONDS) == [Kill("eu-0")]
    assert world.exits("eu-0", -9) == [Terminate("evaluator")]
    assert world.supervision.status == "finished"


def test_a_run_without_new_rounds_ends_after_the_stall_time() -> None:
    world = World(stall_seconds=300.0)
    world.observes(0.1, rounds=3)
    world.wait(299)
    assert world.observes(0.1, rounds=3) == []
    assert names(world.wait(1), Terminate) == ["us-0", "eu-0"]
    assert world.supervision.text == "no round was committed for 300 s"


def test_the_stall_time_covers_long_automatic_cycles():
    world = World(stall_seconds=300.0)
    for rounds, cycle_seconds in ((2, 900.0), (3, 200.0), (3, 0.0)):
        world.supervision.handle(Observed(0.1, rounds, world.now, cycle_seconds=cycle_seconds), world.now)
    assert world.wait(599) == []
    assert names(world.wait(1), Terminate) == ["us-0", "eu-0"]
    assert world.supervision.text == "no round was committed for 600 s"


def test_a_run_that_nobody_begins_is_given_up_sooner_and_names_the_last_warning() -> None:
    world = World(stall_seconds=300.0)
    world.supervision.last_warning = "last warning of us-0: no corpus"
    assert world.wait(99) == []
    world.wait(1)
    assert world.supervision.text == "no worker started the run in 100 s; last warning of us-0: no corpus"


def test_a_new_round_resets_the_stall_time() -> None:
    world = World(stall_seconds=300.0)
    for rounds in range(5):
        world.observes(0.1, rounds=rounds)
        world.wait(299)
    assert world.supervision.status is None


@pytest.mark.parametrize("rounds", [-1, 3])
def test_a_run_is_not_ended_as_stalled_for_the_time_in_which_nobody_looked(rounds: int) -> None:
    world = World(stall_seconds=300.0)
    if rounds >= 0:
        world.observes(0.1, rounds=rounds)
    world.wait(60)
    assert world.stand_still(36_000) == []
    assert world.wait(30) == []
    world.wait(300)
    assert world.supervision.status == "failed", "a stall is still one"


def test_a_drain_is_not_cut_short_by_the_time_in_which_nobody_looked(world: World) -> None:
    world.handle(Interrupted())
    world.wait(DRAIN_SECONDS / 2)
    assert world.stand_still(3600) == []
    assert world.wait(DRAIN_SECONDS * 0.4) == []
    assert world.wait(DRAIN_SECONDS * 0.1) == [Kill("us-0"), Kill("eu-0")]


def test_workers_of_a_complete_run_keep_their_time_though_nobody_looked(world: World) -> None:
    world.observes(1.0)
    assert world.stand_still(3600) == []
    assert names(world.wait(DRAIN_SECONDS), Terminate) == ["us-0", "eu-0"]


def test_a_failed_run_does_not_wait_long_for_anybody(world: World) -> None:
    for _ in range(REFUSALS_MAX):
        world.exits("outer", 2)
        world.wait(BACKOFF_SECONDS[2])
    assert names(world.wait(FAILED_DRAIN_SECONDS), Kill) == ["us-0", "eu-0"]


def test_results_that_cannot_be_written_make_the_run_fail(world: World) -> None:
    world.finish_training()
    world.exits("evaluator", 0)
    world.handle(Finalized(fault="the disk is full"))
    world.exits("outer", 0)
    (end,) = ends(world.exits("broker", 0))
    assert (end.status, end.text, end.exit_code) == ("failed", "the disk is full", 1)


def test_nothing_is_ordered_after_the_end(world: World) -> None:
    world.handle(Interrupted())
    world.handle(Interrupted())
    assert world.exits("broker", -9) == []
    assert world.wait(1e6) == []


def test_no_way_of_dying_leaves_the_run_waiting_for_ever(world: World) -> None:
    """Whatever a child does, killing is the last word."""
    world.handle(Interrupted())
    for _ in range(40):
        orders = world.wait(DRAIN_SECONDS)
        for name in names(orders, Kill):
            world.exits(name, -9)
        if Finalize() in world.orders and not ends(world.orders):
            world.handle(Finalized(fault="nobody answered"))
        if ends(world.orders):
            break
    assert ends(world.orders) == [End("interrupted", "stopped as asked; nobody answered")]


@pytest.mark.parametrize(("rounds", "limit"), [((), 1200), ((7,), 1800), ((7, 8), 900)])
def test_ranks_that_load_in_turns_get_more_time_until_the_first_round(rounds, limit):
    world = World(stall_seconds=900)
    world.supervision.num_load_turns = 4
    for count in rounds:
        world.observes(0.1, count)
    world.wait(limit - 1)
    assert world.supervision.status is None
    world.wait(2)
    assert world.supervision.status == "failed"


@pytest.mark.parametrize("code", [1, 2, 70, -6, -11])
def test_the_same_error_three_times_stops_a_worker_and_the_last_worker_ends_the_run(world, code):
    assert [world.fails("us-0", code) for _ in range(3)] == [[Start("us-0")], [Start("us-0")], []]
    assert (world.wait(600), world.supervision.status) == ([], None)
    for _ in range(3):
        world.fails("eu-0", code)
    assert (world.supervision.status, world.supervision.culprit) == ("failed", "eu-0")
    assert world.supervision.text.startswith("no worker is left: eu-0 failed 3 times with the same error")


@pytest.mark.parametrize("code", [-9, -15, 137, 143, 5, 7, 9, 11])
def test_kills_lost_links_and_waits_are_no_repeated_errors(world, code):
    assert all(world.fails("us-0", code) == [Start("us-0")] for _ in range(10))


def test_errors_are_compared_without_their_numbers_and_counted_across_other_exits(world):
    for code, message in ((70, "at 0x7f3a in 2 s"), (70, "other"), (-9, ""), (70, "rank 1: at 0x55bc in 13 s")):
        assert world.fails("us-0", code, message) == [Start("us-0")]
    assert world.fails("us-0", 70, "at 0x1 in 4 s") == []


@pytest.mark.parametrize(
    ("observations", "is_stopped"),
    [
        (lambda start: [(10 * start, 0)], False),  # new steps
        (lambda start: [(2, start), (9, start + 1)], False),  # no checkpoint, but rounds are committed
        (lambda start: [(2, 5), (9, 5)], True),  # the same steps again
        (lambda start: [(0, start), (500, start + 1)], True),  # only restores its checkpoint, while others train
    ],
)
def test_only_progress_resets_the_count_of_an_error(world, observations, is_stopped):
    for start in range(1, 4):
        for steps, rounds in observations(start):
            world.sees_steps(steps, rounds)
        world.fails("us-0")
    assert world.supervision.children["us-0"].is_running != is_stopped


def test_a_worker_without_memory_stops_alone_and_is_not_awaited(world):
    assert world.exits("us-0", 10) == world.observes(0.5) == world.observes(1.0) == []
    assert world.supervision.awaited == "eu-0 to submit remaining work"
    assert world.exits("eu-0", 0) == [Terminate("evaluator")]
    world.exits("evaluator", 0)
    assert world.shut_down() == End("finished", "the budget is reached")


def test_invited_learners_keep_a_run_without_local_workers_going(world):
    world.handle(Observed(0.5, 1, world.now, {"guest": True}))
    assert world.exits("us-0", 10) == world.exits("eu-0", 10) == []
    world.handle(Observed(0.5, 1, world.now, {"guest": False}))
    assert world.supervision.status == "failed"


def test_a_run_ends_if_it_loses_a_required_learner(world):
    world.supervision.num_required = 2
    world.exits("us-0", 10)
    assert world.supervision.text == "--require-learners 2 cannot be met: us-0 ran out of memory"


def test_an_outer_without_memory_ends_the_run(world):
    world.exits("outer", 10)
    assert (world.supervision.status, world.supervision.text) == ("failed", "outer ran out of memory")


def test_a_requested_restart_is_always_immediate(world):
    assert all(world.exits("us-0", RestartError.exit_code) == [Start("us-0")] for _ in range(2 * CRASHES_MAX))


@pytest.mark.parametrize(("code", "seconds"), [(10, 1), (3, 1), (70, 120), (-9, 1)])
def test_a_run_finishes_without_its_evaluator(world, code, seconds):
    for _ in range(200):
        world.wait(seconds)
        if world.supervision.children["evaluator"].is_running:
            world.exits("evaluator", code)
    assert world.supervision.children["evaluator"].failure
    assert world.finish_training() == [Finalize()]
    assert world.shut_down() == End("finished", "the budget is reached", has_lost_evaluator=True)


def test_a_failure_of_the_last_validation_is_recorded(world):
    world.finish_training()
    assert world.exits("evaluator", 10) == [Finalize()]
    assert world.shut_down() == End("finished", "the budget is reached", has_lost_evaluator=True)
