"""The restart policy for workers on SSH hosts."""

from isles.ops.launcher.restart_policy import (
    ChildExited,
    Finalize,
    HostChanged,
    Interrupted,
    Kill,
    Observed,
    RestartPolicy,
    Start,
    Terminate,
    Tick,
)


class Run:
    """A policy with a broker and the named hosts, and a clock."""

    def __init__(self, *hosts, **options):
        self.policy = RestartPolicy.of([("broker", "broker")], drain_seconds=60, stall_seconds=900, **options)
        self.policy.unreachable_seconds, self.now = 1800, 0
        self.policy.start(0)
        for name in hosts:
            assert self.host(name, "added") == []

    def handle(self, event):
        return self.policy.handle(event, self.now)

    def host(self, name, state, error=""):
        return self.handle(HostChanged(name, state, error))

    def observe(self, progress=0.5, rounds=1):
        return self.handle(Observed(progress, rounds, self.now))

    def wait(self, seconds, event=None):
        instructions = []
        for _ in range(seconds):
            self.now += 1
            instructions += self.handle(event or Tick())
        return instructions


def training(*hosts, **options):
    run = Run(*hosts, **options)
    for name in hosts:
        assert run.host(name, "connected") == [Start(name)]
    run.observe()
    return run


def test_the_others_begin_and_finish_without_an_unreachable_host():
    run = Run("a", "b")
    assert run.host("a", "unreachable", "refused") == []
    assert run.host("b", "connected") == [Start("b")]
    run.observe(progress=1)
    assert run.policy.awaited == "b to submit remaining work"
    assert run.handle(ChildExited("b", 0)) == [Finalize()]
    assert (run.policy.status, run.policy.num_restarts) == ("finished", 0)


def test_a_long_installation_is_no_stall():
    run = Run("a")
    run.wait(2000, HostChanged("a", "preparing"))
    assert run.policy.status is None
    run.host("a", "unreachable", "no route")
    run.wait(300)
    assert run.policy.text == "no worker started the run in 300 s; a: no route"


def test_the_run_fails_at_once_if_no_host_is_usable():
    run = Run("a", "b", "c")
    run.host("a", "unreachable", "refused")
    run.host("b", "unusable", "The disk is full.")
    assert run.policy.status is None
    run.host("c", "unusable", "No uv.")
    assert run.policy.text == "no worker is left: cannot use the host b: The disk is full."


def test_the_run_waits_for_a_cut_off_worker_as_long_as_it_trains_on():
    run = training("a")
    run.host("a", "unreachable", "timeout")
    assert run.wait(1700) + run.host("a", "connected") + run.wait(800) == []
    run.host("a", "unreachable", "timeout")
    run.wait(1000)
    assert run.policy.text.startswith("no round was committed for 1800 s")


def reconnect_until_the_end(run, seconds):
    for _ in range(seconds // 100):
        if run.policy.status is None:
            run.host("a", "unreachable", "reset")
            run.wait(100)
            run.host("a", "connected")


def test_a_host_that_keeps_reconnecting_without_a_round_stalls_the_run():
    run = training("a")
    reconnect_until_the_end(run, 10_000)
    assert run.policy.text == "no round was committed for 900 s after a host reconnected; a: reset"
    assert run.now == 1900 + 900


def test_a_host_that_is_back_from_a_second_long_outage_gets_time_for_a_round():
    run = training("a")
    for _ in range(2):
        run.host("a", "unreachable", "timeout")
        assert run.wait(1000) + run.host("a", "connected") + run.wait(5) == []
    assert run.wait(800) == []


def test_a_round_or_a_new_setup_gives_a_reconnecting_host_more_time():
    run = training("a")
    reconnect_until_the_end(run, 2600)
    run.observe(rounds=2)
    reconnect_until_the_end(run, 2600)
    run.wait(5000, HostChanged("a", "preparing"))
    run.host("a", "connected")
    reconnect_until_the_end(run, 2600)
    assert run.policy.status is None


def test_a_worker_restarts_only_once_its_host_is_connected():
    run = training("a", "b")
    run.host("a", "unreachable", "timeout")
    assert run.handle(ChildExited("a", 12)) + run.wait(100) == []
    assert run.host("a", "connected") == [Start("a")]
    assert run.policy.num_restarts == 1


def test_failures_to_reach_something_count_only_while_the_link_was_up():
    run = training("a", "b")
    for _ in range(5):
        run.host("a", "unreachable", "timeout")
        run.host("a", "connected")
        for name in "ab"[: 1 if run.policy.children["b"].failure else 2]:
            run.handle(ChildExited(name, 5, "Cannot download"))
        run.wait(20)
    assert run.policy.children["a"].is_running
    assert run.policy.children["b"].failure == "b failed 3 times with the same error and no progress (exit code 5)"


def test_a_shutdown_waits_neither_for_a_cut_off_host_nor_for_one_that_ignores_the_kill():
    run = training("a", "b")
    run.host("a", "unreachable", "timeout")
    assert run.handle(Interrupted()) == [Terminate("a"), Terminate("b")]
    assert run.wait(61) == [Kill("a"), Kill("b"), Finalize()]
    assert run.policy.children["a"].is_running  # for the summary's warning

    run = training("a")
    run.handle(Interrupted())
    assert run.host("a", "unreachable", "timeout") == [Finalize()]


def test_a_removed_host_drains_stays_stopped_and_may_return():
    run = training("a", "b")
    assert run.host("a", "removed") == [Terminate("a")]
    assert run.handle(ChildExited("a", 0)) + run.wait(5) + run.observe(rounds=2) + run.wait(60) == []
    run.host("a", "added")
    assert run.host("a", "connected") == [Start("a")]
    assert run.policy.num_restarts == 1  # `isles check` compares this with the logged starts


def test_a_cut_off_host_is_removed_at_once():
    run = training("a", "b")
    run.host("a", "unreachable", "timeout")
    assert run.host("a", "removed") == []
    assert not run.policy.children["a"].is_running


def test_a_script_ends_the_run_without_hosts_that_never_started():
    run = Run("a", "b", has_script=True)
    run.host("a", "connected")
    assert run.handle(ChildExited("a", 0)) == [Finalize()]


def wait_with_status(run, seconds, **is_live):
    run.wait(seconds, Observed(0.5, 1, run.now, is_live))


def test_an_hour_without_a_host_is_no_stall_and_the_timer_runs_again_afterwards():
    run = training("a")
    run.host("a", "unreachable", "timeout")
    wait_with_status(run, 3600, a=False)
    assert run.policy.awaited_learner == "a host to come back"
    run.host("a", "connected")
    wait_with_status(run, 899, a=True)
    assert (run.policy.status, run.policy.awaited_learner) == (None, "")
    wait_with_status(run, 1, a=True)
    assert run.policy.status == "failed"


def test_an_empty_host_file_is_awaited_until_the_time_limit():
    run = Run()
    run.policy.host_file = "hosts.txt"
    run.wait(3600)
    wait_with_status(run, 3600)
    assert run.policy.awaited_learner == "a new host in hosts.txt"
    assert run.handle(Interrupted("time limit")) == [Finalize()]
    assert (run.policy.status, run.policy.text) == ("interrupted", "time limit")


def test_invited_workers_are_awaited_after_the_only_own_worker_was_given_up():
    run = training("a")
    run.policy.takes_invites = True
    wait_with_status(run, 1, a=True, spot=True)
    run.handle(ChildExited("a", 10))
    wait_with_status(run, 800, spot=True)
    for _ in range(2):
        wait_with_status(run, 3600, spot=False)
        assert run.policy.awaited_learner == "an invited worker"
        wait_with_status(run, 500, spot=True)
    assert run.policy.text == "no round was committed for 900 s"


def test_a_reachable_worker_that_is_not_live_is_a_stall():
    run = training("a")
    run.policy.host_file = "hosts.txt"
    wait_with_status(run, 900, a=False)
    assert run.policy.status == "failed"
