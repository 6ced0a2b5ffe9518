"""Handshake state machine: denials, broker key switching and socket reopening."""

import pytest

from isles.proto.auth.key_files import generate_pair
from isles.proto.auth.keys import BROKER_KEYS_MAX, ClientKey, Invite
from isles.proto.messages import Channel
from isles.proto.transport.handshake import (
    CUT_SECONDS_MAX,
    GIVEN_UP_SECONDS,
    MISSES_MAX,
    PROBES_MIN,
    REFUSALS_MIN,
    REFUSED_SECONDS,
    SWITCH_SECONDS,
    TURNS_MIN,
    HandshakeState,
    Outcome,
)


def make_key(num_broker_keys: int = 1) -> ClientKey:
    pair = generate_pair()
    broker = tuple(generate_pair().public for _ in range(num_broker_keys))
    return ClientKey(name="us-0", role="worker", public=pair.public, secret=pair.secret, broker=broker)


def cut_everywhere(state: HandshakeState, now: float = 0.0) -> None:
    for channel in Channel:
        state.handle(channel, Outcome.CUT, now)


def fail_every_key(state: HandshakeState, num_keys: int, now: float) -> float:
    """Fail every broker key on every socket once, and return the time afterwards."""
    for _ in range(num_keys):
        cut_everywhere(state, now)
        now += SWITCH_SECONDS
        state.due(now)
    return now


@pytest.mark.parametrize("channel", list(Channel))
def test_consecutive_refusals_are_a_denial(channel: Channel) -> None:
    state = HandshakeState(make_key())
    for _ in range(REFUSALS_MIN - 1):
        state.handle(channel, Outcome.REFUSED, 0.0)
    assert state.denial is None
    state.handle(channel, Outcome.REFUSED, REFUSED_SECONDS)
    assert state.denial is not None
    assert state.denial.startswith("the key of worker us-0 is not in the allow-list of this broker")


def test_a_success_resets_the_refusal_count() -> None:
    state = HandshakeState(make_key())
    for number in range(3):
        for _ in range(REFUSALS_MIN - 1):
            state.handle(Channel.BULK, Outcome.REFUSED, number * REFUSED_SECONDS)
        state.handle(Channel.BULK, Outcome.OPENED, number * REFUSED_SECONDS)
    assert state.denial is None


def test_brief_refusals_of_a_new_key_are_tolerated() -> None:
    state = HandshakeState(make_key())
    for number in range(50):
        state.handle(Channel.BULK, Outcome.REFUSED, number / 50 * REFUSED_SECONDS)
    assert state.denial is None


@pytest.mark.parametrize(
    ("key", "text"), [(None, "this broker requires a key"), (make_key(), "this broker authenticates nobody")]
)
def test_a_mechanism_mismatch_says_which_side_has_keys(key: ClientKey | None, text: str) -> None:
    state = HandshakeState(key)
    for _ in range(REFUSALS_MIN):
        state.handle(Channel.CONTROL, Outcome.MISMATCHED, 0.0)
    assert state.denial is not None
    assert state.denial.startswith(text)


def test_a_key_mismatch_needs_repeated_failures_at_a_live_broker() -> None:
    state = HandshakeState(make_key(2))
    now = 0.0
    for _ in range(PROBES_MIN):
        assert state.denial is None
        for _ in range(TURNS_MIN):
            assert not state.wants_probe
            now = fail_every_key(state, 2, now)
        assert state.wants_probe
        state.probed(has_keys=True)
    assert state.denial is not None
    assert state.denial.startswith("Broker key mismatch: the key of worker us-0 was made for")


@pytest.mark.parametrize("num_keys", [1, 2])
def test_a_broker_down_behind_a_forwarder_is_awaited(num_keys: int) -> None:
    state = HandshakeState(make_key(num_keys))
    now = 0.0
    for _ in range(50):
        now = fail_every_key(state, num_keys, now)
        if state.wants_probe:
            state.probed(has_keys=False)
    assert state.denial is None


def test_a_stalled_broker_is_awaited() -> None:
    state = HandshakeState(make_key(2))
    now = 0.0
    for _ in range(50):
        for channel in Channel:
            state.handle(channel, Outcome.CONNECTED, now)
        now += CUT_SECONDS_MAX + 1.0
        cut_everywhere(state, now)
    assert (state.wants_probe, state.due(now), state.denial) == (False, set(), None)


def test_one_successful_handshake_proves_the_key() -> None:
    state = HandshakeState(make_key())
    for _ in range(20):
        cut_everywhere(state)
        cut_everywhere(state)
        if state.wants_probe:
            state.probed(has_keys=True)
        state.handle(Channel.EVENTS, Outcome.OPENED, 0.0)
    assert state.denial is None


def test_a_probe_that_ends_after_a_handshake_does_not_count_in_the_next_outage() -> None:
    state = HandshakeState(make_key())
    for is_probe_late in (True, False) * PROBES_MIN:
        while not state.wants_probe:
            cut_everywhere(state)
        if is_probe_late:
            state.handle(Channel.CONTROL, Outcome.OPENED, 0.0)
        state.probed(has_keys=True)
        assert state.denial is None
        if not is_probe_late:
            state.handle(Channel.CONTROL, Outcome.OPENED, 0.0)


def test_failures_on_two_of_three_sockets_prove_nothing() -> None:
    state = HandshakeState(make_key(2))
    for _ in range(50):
        state.handle(Channel.CONTROL, Outcome.CUT, 0.0)
        state.handle(Channel.EVENTS, Outcome.CUT, 0.0)
    assert (state.wants_probe, state.due(100.0)) == (False, set())


@pytest.mark.parametrize("num_keys", range(2, BROKER_KEYS_MAX + 1))
def test_broker_keys_are_tried_in_turn_with_a_delay(num_keys: int) -> None:
    key = make_key(num_keys)
    state = HandshakeState(key)
    for number in range(2 * num_keys):
        assert state.broker_key == key.broker[number % num_keys]
        cut_everywhere(state, 10.0)
        cut_everywhere(state, 10.0)  # libzmq dials again with the old one meanwhile
        assert state.due(10.0) == set()
        assert state.wait(10.0) == pytest.approx(SWITCH_SECONDS)
        assert state.due(10.0 + SWITCH_SECONDS) == set(Channel)
        assert state.due(100.0) == set()


def test_an_abandoned_socket_is_reopened_once() -> None:
    state = HandshakeState(None)
    state.handle(Channel.BULK, Outcome.LOST, 5.0)
    assert state.due(5.0) == set()
    assert state.wait(5.0) == pytest.approx(GIVEN_UP_SECONDS)
    assert state.due(5.0 + GIVEN_UP_SECONDS) == {Channel.BULK}
    assert (state.due(100.0), state.wait(100.0)) == (set(), None)


@pytest.mark.parametrize("outcome", [Outcome.RETRIED, Outcome.CONNECTED, Outcome.OPENED])
def test_a_reconnecting_socket_is_left_alone(outcome: Outcome) -> None:
    state = HandshakeState(None)
    state.handle(Channel.BULK, Outcome.LOST, 5.0)
    state.handle(Channel.BULK, outcome, 5.1)
    assert (state.due(100.0), state.wait(100.0)) == (set(), None)


@pytest.mark.parametrize("is_ipv6", [True, False])
def test_a_dual_stack_name_tries_both_address_families(is_ipv6: bool) -> None:
    state, now = HandshakeState(None, has_name=True), 0.0
    for _ in range(2):
        while state.uses_ipv6 != is_ipv6:
            now += 1.0
            for channel in Channel:
                state.handle(channel, Outcome.RETRIED, now)
        assert state.due(now) in (set(), set(Channel))
        for channel in Channel:
            state.handle(channel, Outcome.CONNECTED, now)
            state.handle(channel, Outcome.OPENED, now)
    for channel in Channel:  # the broker is away for a moment, and will be back at the same address
        for _ in range(MISSES_MAX):
            state.handle(channel, Outcome.RETRIED, now)
    assert state.uses_ipv6 == is_ipv6


def test_a_literal_address_keeps_its_family() -> None:
    state = HandshakeState(None)
    for number in range(1000):
        state.handle(Channel.CONTROL, Outcome.RETRIED, float(number))
    assert (state.uses_ipv6, state.due(1000.0)) == (True, set())


def test_a_new_key_pair_reopens_all_sockets() -> None:
    state = HandshakeState(make_key())
    for _ in range(REFUSALS_MIN - 1):
        state.handle(Channel.BULK, Outcome.REFUSED, 0.0)
    other = make_key()
    state.adopt(other, 1.0)
    assert state.due(1.0) == set(Channel)
    state.handle(Channel.BULK, Outcome.REFUSED, 2.0)
    assert (state.denial, state.broker_key) == (None, other.broker[0])


def test_an_added_broker_key_keeps_the_connections() -> None:
    key = make_key(2)
    state = HandshakeState(key)
    cut_everywhere(state)
    state.due(SWITCH_SECONDS)
    assert state.broker_key == key.broker[1]
    state.adopt(key.model_copy(update={"broker": (*key.broker, generate_pair().public)}), 1.0)
    assert (state.due(1.0), state.broker_key) == (set(), key.broker[1])


def test_nothing_changes_after_a_denial() -> None:
    state = HandshakeState(None)
    state.handle(Channel.BULK, Outcome.LOST, 0.0)
    for _ in range(REFUSALS_MIN):
        state.handle(Channel.CONTROL, Outcome.MISMATCHED, 0.0)
    denial = state.denial
    state.handle(Channel.CONTROL, Outcome.OPENED, 0.0)
    state.handle(Channel.CONTROL, Outcome.LOST, 0.0)
    assert (state.denial, state.wait(0.0)) == (denial, None)


@pytest.mark.parametrize(("role", "command"), [("worker", "`isles invite`"), ("relay", "`isles invite --with-relay`")])
def test_a_refused_invite_needs_a_new_invite(role: str, command: str) -> None:
    state = HandshakeState(make_key().model_copy(update={"role": role, "invite": Invite.model_construct()}))
    for number in range(REFUSALS_MIN):
        state.handle(Channel.CONTROL, Outcome.REFUSED, number * REFUSED_SECONDS)
    assert command in state.denial
