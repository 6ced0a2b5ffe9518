"""A relay that is stopped says so, and is then not taken for a lost one."""

from isles.proto.messages import AskStatus


def test_a_relay_stays_away_after_its_leave_until_it_starts_again(harness, outer):
    harness.advance(2)
    harness._perform(harness.relay.leave(harness.now))
    assert harness.relay.is_leaving
    harness.advance(30)
    assert not harness.relay.is_leaving
    status = outer.ask(AskStatus(telemetry_after=(0, 0)))
    assert [(one.is_live, one.has_left) for one in status.relays] == [(False, True)]
    assert "relay.silent" not in {one.event for one in status.telemetry.events}
    harness.restart()
    harness.advance(2)
    assert [(one.is_live, one.has_left) for one in outer.ask(AskStatus()).relays] == [(True, False)]


def test_a_relay_without_a_link_does_not_wait_to_leave(harness, outer):
    harness.advance(2)
    harness.is_link_up = False
    harness.advance(30)
    assert (harness.relay.leave(harness.now), harness.relay.is_leaving) == ([], False)
    assert [(one.is_live, one.has_left) for one in outer.ask(AskStatus()).relays] == [(False, False)]
