"""The communication thread, on a manual clock and a scripted connection."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch

from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Announced, Answered, Fetched, Refused
from isles.proto.client.protocol import Welcomed as ClientWelcomed
from isles.proto.codec.torch_codec import decode, encode
from isles.proto.errors import FencedError, IslesError, RefusedError
from isles.proto.messages import (
    Accepted,
    Alive,
    AskHeads,
    AskVersion,
    BlobRef,
    Done,
    Draws,
    Error,
    Expired,
    Head,
    Heads,
    Hello,
    Leave,
    Limits,
    NewVersion,
    Offer,
    PrivacyReport,
    Progress,
    Rejected,
    Row,
    RunState,
    Shards,
    ShardsLeased,
    SyncChoices,
    SyncCosts,
    VersionInfo,
    VersionReply,
    Welcome,
)
from isles.proto.run.budget_cuts import BudgetCut
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import ManualClock
from isles.proto.runtime.digests import digest_of
from isles.proto.transport.memory import MemoryBroker
from isles.workers.learner.comm.global_parameters import parameters_digest
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.sync.events import (
    PayloadEncoded,
    PayloadFailed,
    StepTimesReported,
    SyncRequested,
    VersionArrived,
)
from support.rounds import weights_after_following

ID = ContributionId("us-0", 0, "aaaaaaaa", 1)
SYNC = SyncSettings(num_fragments=2, codec_up="int8", codec_down="int8")


# ------------------------------------------------------------------------------------------------------ contributing


def test_delta_is_encoded_and_offered_with_its_metadata(harness: Any) -> None:
    theta = torch.randn(harness.flat.num_values[0])
    harness.encode(theta.clone())
    assert harness.comm_thread.mailbox.take() == [PayloadEncoded(ID)]
    (offer,) = harness.connection.take(Offer)
    contribution, payload = offer.contribution, harness.connection.payloads[-1]
    assert payload is not None
    assert (contribution.blob.digest, contribution.blob.size_bytes) == (
        digest_of(payload),
        len(payload),
    )
    assert (contribution.base_version, contribution.tokens, contribution.steps, contribution.seconds) == (3, 30, 3, 1.5)
    assert (contribution.cursor, contribution.codec) == ({4: 9}, "int8")
    torch.testing.assert_close(decode(payload, num_values=theta.numel()), -theta, atol=0.02, rtol=0)


def test_zero_delta_without_tokens_is_not_offered(harness: Any) -> None:
    harness.encode(torch.zeros(harness.flat.num_values[0]), tokens=0)
    assert harness.comm_thread.mailbox.take() == [PayloadEncoded(ID, is_zero=True)]
    assert harness.connection.take(Offer) == []
    assert harness.comm_thread.payloads == {}


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_non_finite_delta_is_not_offered(harness: Any, value: float) -> None:
    theta = torch.zeros(harness.flat.num_values[0])
    theta[1] = value
    harness.encode(theta)
    (failed,) = harness.comm_thread.mailbox.take()
    assert isinstance(failed, PayloadFailed)
    assert failed.is_not_finite
    assert failed.reason.startswith("not finite")
    assert harness.connection.take(Offer) == []


def test_expiry_and_rejection_are_forwarded_and_fetch_the_version(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    harness.comm_thread.mailbox.take()
    (offer,) = harness.connection.take(Offer)
    for reply in (Accepted(id=ID), Expired(id=ID, head=9), Rejected(id=ID, reason="norm")):
        harness.answer(offer, reply)
        is_forwarded = not isinstance(reply, Accepted)
        assert harness.comm_thread.mailbox.take() == ([reply] if is_forwarded else [])
        assert harness.fetched_fragments() == ([0] if is_forwarded else [])
        harness.comm_thread.mailbox.take()


def test_offer_is_retried_with_the_same_bytes_after_an_internal_error(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    (offer,) = harness.connection.take(Offer)
    payload = harness.connection.payloads[-1]
    harness.answer(offer, Error(code="internal", text="a mistake"))
    harness.pass_time(1.0)
    assert harness.connection.take(Offer) == []
    harness.pass_time(10.0)
    assert harness.connection.take(Offer) == [offer]
    assert payload in harness.connection.payloads
    assert harness.log.events().count("message.refused") == 1


def test_dropped_offer_is_not_retried(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    (offer,) = harness.connection.take(Offer)
    harness.answer(offer, Error(code="internal", text="a mistake"))
    harness.submit(CommThread.drop_payload, ID)
    harness.pass_time(20.0)
    assert harness.connection.take(Offer) == []
    assert harness.comm_thread.payloads == {}


def test_non_urgent_command_does_not_wake_the_thread(harness: Any) -> None:
    harness.comm_thread.drop_payload(ID)
    assert harness.connection.num_wakes == 0
    harness.comm_thread.fetch_version(0)
    assert harness.connection.num_wakes == 1


def test_repeated_internal_errors_stop_the_learner_with_the_brokers_message(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    with pytest.raises(RefusedError, match=r"internal, \d+ times in a row\): a mistake"):  # noqa: PT012
        for _ in range(1000):
            (offer,) = harness.connection.take(Offer)
            harness.answer(offer, Error(code="internal", text="a mistake"))
            harness.pass_time(10.0)
    assert harness.clock.now() < 600.0


def test_conflicting_offer_stops_the_learner_with_the_brokers_message(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    (offer,) = harness.connection.take(Offer)
    with pytest.raises(RefusedError, match="names other bytes"):
        harness.answer(offer, Error(code="conflict", text="this id names other bytes already"))


# -------------------------------------------------------------------------------------------- notifications and heads


def test_only_another_learners_request_starts_a_sync(harness: Any) -> None:
    harness.notify("request", 1, fragment=1, version=3, learner="us-0")
    assert harness.comm_thread.mailbox.take() == []
    harness.notify("request", 2, fragment=1, version=3, learner="eu-0")
    assert harness.comm_thread.mailbox.take() == [SyncRequested(1, 3)]


def test_a_request_on_a_missed_version_and_an_own_rejection_fetch_the_version(harness: Any) -> None:
    harness.notify("request", 1, fragment=1, version=3)
    assert harness.fetched_fragments() == []
    harness.notify("request", 2, fragment=1, version=4)
    assert harness.fetched_fragments() == [1]
    harness.notify("settled", 3, fragment=0, learner="eu-0")
    assert harness.fetched_fragments() == []
    harness.notify("settled", 4, fragment=0, learner="us-0")
    assert harness.fetched_fragments() == [0]
    harness.notify("request", 5, fragment=99, version=4)
    assert harness.fetched_fragments() == []


def test_a_reset_connection_polls_all_heads_at_once(harness):
    harness.pass_time(0.0)
    harness.connection.take(AskHeads)
    harness.connection.num_resets += 1
    for _ in range(3):
        harness.pass_time(0.1)
    assert len(harness.connection.take(AskHeads)) == 1


def test_gap_in_notifications_polls_all_heads(harness: Any) -> None:
    harness.pass_time(0.0)
    harness.connection.take(AskHeads)
    harness.notify("beat", 1)
    harness.notify("beat", 2)
    harness.pass_time(0.1)
    assert harness.connection.take(AskHeads) == []
    harness.notify("beat", 4)
    harness.pass_time(0.1)
    assert len(harness.connection.take(AskHeads)) == 1


def test_heads_are_polled_periodically_without_notifications(harness: Any) -> None:
    for _ in range(3):
        harness.pass_time(6.0)
        (ask,) = harness.connection.take(AskHeads)
        heads = (Head(fragment=0, version=4), Head(fragment=1, version=3))
        harness.answer(ask, Heads(broker_incarnation="bbbbbbbb", seq=1, heads=heads))
        assert harness.fetched_fragments() == [0]


def test_rejection_status_is_fetched_until_delivered(harness: Any) -> None:
    row = Row(id=ID, state="rejected", reason="norm")
    heads = Heads(broker_incarnation="bbbbbbbb", seq=1, heads=(), rows=(row,))
    harness.answer(AskHeads(), heads)
    (ask,) = harness.connection.take(AskVersion)
    values = torch.zeros(harness.flat.num_values[0])
    head = VersionInfo(fragment=0, version=3, parameters_digest=parameters_digest(values))
    harness.answer(ask, VersionReply(head=head, row=row))
    assert harness.comm_thread.mailbox.take() == [VersionArrived(0, 3, row)]
    harness.answer(AskHeads(), heads)
    assert harness.connection.take(AskVersion) == []


def deliver_own_version(harness: Any, meanwhile: Callable[[], None] = lambda: None) -> torch.Tensor:
    """Deliver version 4, which merges this learner's contribution. Return the new weights of an all-zero model."""
    harness.submit(CommThread.fetch_version, 0)
    (ask,) = harness.connection.take(AskVersion)
    meanwhile()
    update = encode("int8", torch.ones(harness.flat.num_values[0]))
    values = decode(update, num_values=harness.flat.num_values[0])
    blob = BlobRef(digest=digest_of(update), size_bytes=len(update))
    head = VersionInfo(fragment=0, version=4, parameters_digest=parameters_digest(values))
    row = Row(id=ID, state="merged", settled_in=4)
    harness.answer(ask, VersionReply(head=head, updates=(blob,), row=row))
    harness.comm_thread._handle(Fetched(blob, bytearray(update)))
    assert harness.comm_thread.mailbox.take() == [VersionArrived(0, 4, row)]
    assert torch.equal(harness.deltas.held[0].values, values)
    return weights_after_following(harness)


def test_merged_contribution_is_subtracted_from_the_delta(make_harness: Any) -> None:
    count = make_harness().flat.num_values[0]
    payload = encode("int8", torch.linspace(0.5, 1.0, count))
    found = deliver_own_version(harness := make_harness(payloads={ID: payload}))
    assert torch.equal(found, harness.deltas.held[0].values + decode(payload, num_values=count))


def test_contribution_dropped_during_a_build_is_not_subtracted(make_harness: Any) -> None:
    count = make_harness().flat.num_values[0]
    harness = make_harness(payloads={ID: encode("int8", torch.ones(count))})
    found = deliver_own_version(harness, lambda: harness.comm_thread.drop_payload(ID))
    assert torch.equal(found, harness.deltas.held[0].values)


# ---------------------------------------------------------------------------------------------------- pushed versions

MERGED = Row(id=ID, state="merged", settled_in=4)


def announce(harness, *, is_pushed=True, **fields):
    """Announce version 4, which merges this learner's contribution. Return a function that delivers its update."""
    count = harness.flat.num_values[0]
    update = encode("int8", torch.ones(count))
    blob = BlobRef(digest=digest_of(update), size_bytes=len(update))
    head = VersionInfo(fragment=0, version=4, parameters_digest=parameters_digest(decode(update, num_values=count)))
    harness.comm_thread._handle(Announced(NewVersion(head=head, updates=(blob,), row=MERGED, **fields), is_pushed))
    return partial(harness.comm_thread._handle, Fetched(blob, bytearray(update)))


def test_a_pushed_version_is_applied_without_any_request(make_harness):
    count = make_harness().flat.num_values[0]
    payload = encode("int8", torch.linspace(0.5, 1.0, count))
    harness = make_harness(payloads={ID: payload})
    announce(harness, choices=SyncChoices(interval_steps=24, merge_rule="whitened", decay_lengthening=3.0))()
    assert (harness.connection.asked, harness.connection.fetched) == ([], [])
    assert harness.comm_thread.mailbox.take() == [VersionArrived(0, 4, MERGED, 0, 24, is_whitened=True)]
    assert harness.comm_thread.decay_lengthening == 3.0
    expected = harness.deltas.held[0].values + decode(payload, num_values=count)
    assert torch.equal(weights_after_following(harness), expected)


def test_a_poll_asks_for_nothing_that_is_being_pushed(harness):
    deliver = announce(harness)
    heads = Heads(broker_incarnation="bbbbbbbb", seq=1, heads=(Head(fragment=0, version=4),), rows=(MERGED,))
    harness.answer(AskHeads(), heads)
    harness.notify("request", fragment=0, version=4, learner="eu-0")
    deliver()
    harness.answer(AskHeads(), heads)
    assert harness.connection.asked == []


def test_a_version_of_an_unknown_fragment_is_ignored(harness):
    head = VersionInfo(fragment=99, version=4, parameters_digest="0" * 64)
    version = NewVersion(head=head, updates=(BlobRef(digest="0" * 64, size_bytes=1),))
    harness.comm_thread._handle(Announced(version, is_pushed=False))
    assert (harness.connection.asked, harness.connection.fetched) == ([], [])


def test_a_cooldowns_budget_is_known_before_its_version(harness):
    cut = BudgetCut(number=3, before=1000, after=330, start=300, position=0.3, cooldown_from=0.3)
    announce(harness, run_state=RunState(budget=Budget(tokens=330), budget_cuts=(cut,)))
    assert harness.comm_thread.watch.budget == (Budget(tokens=330), (cut,))


def test_a_late_version_does_not_reopen_a_run_that_has_stopped_early(harness):
    running = RunState(budget=Budget(tokens=330))
    harness.answer(Progress(), Alive(run_state=running.changed(is_finished=True, is_stopped_early=True)))
    announce(harness, run_state=running)
    assert harness.comm_thread.watch.state.is_stopped_early


@pytest.mark.parametrize(("is_pushed", "payload_seconds"), [(True, 3.0), (False, 2.75)])
def test_a_download_includes_its_wait_in_the_links_queue(harness, is_pushed, payload_seconds):
    harness.pass_time(0.0)
    harness.clock.advance(0.25)
    harness.answer(*harness.connection.take(Progress), Alive(sent_at=1000.0))
    harness.clock.advance(7.0)
    deliver = announce(harness, is_pushed=is_pushed, sent_at=1005.0)  # two seconds slower than the heartbeat
    harness.clock.advance(1.0)
    deliver()
    costs = harness.comm_thread.costs.report()
    assert (costs.download_seconds, costs.payload_seconds) == (3.0, payload_seconds)


# ------------------------------------------------------------------------------------------------------------- reports


def send_offers(harness, *fragments, first=100):
    """Contribute to these fragments, and return the kinds of the messages."""
    for number, fragment in enumerate(fragments, first):
        harness.encode(torch.ones(harness.flat.num_values[fragment]), fragment, number=number)
    asked, harness.connection.asked = harness.connection.asked, []
    return [type(message) for message in asked]


def test_only_the_first_offers_and_one_in_each_cycle_follow_a_report(harness):
    assert send_offers(harness, 0, 1, 0, 1, first=1) == [Progress, Offer] * 4
    assert send_offers(harness, 0, 1, 0, 1) == [Offer, Progress, Offer, Offer, Progress, Offer]
    assert not harness.connection.is_ordered


def test_each_offer_of_a_drain_follows_a_report(harness):
    harness.comm_thread._progress = partial(Progress, is_draining=True)
    assert send_offers(harness, 0, 1) == [Progress, Offer] * 2


def test_private_work_never_overtakes_the_report_of_its_steps(harness):
    privacy = PrivacyReport(ledger="dddddddd", steps=3, epsilon=1.0, delta=1e-5)
    harness.comm_thread._progress = partial(Progress, privacy=privacy)
    harness.encode(torch.ones(harness.flat.num_values[0]), number=100)
    report, offer = harness.connection.asked
    assert (type(report), type(offer), harness.connection.is_ordered) == (Progress, Offer, True)
    harness.answer(offer, Error(code="internal", text="a mistake"))
    harness.pass_time(10.0)
    assert (harness.connection.asked[-1], harness.connection.is_ordered) == (offer, True)


def test_draws_are_sent_until_they_are_answered_and_again_in_a_new_session(harness):
    def report():
        harness.submit(CommThread.report)
        return harness.connection.take(Progress)[0]

    draws, later = Draws(batches=(1,)), Draws(batches=(1, 2))
    harness.comm_thread._progress = partial(Progress, draws=draws)
    assert report().draws == draws
    for expected in (draws, None, None):
        sent = report()
        assert sent.draws == expected
        harness.answer(sent, Alive())
    harness.comm_thread._handle(ClientWelcomed(make_welcome(run_record=make_record(SYNC))))
    sent = report()
    assert sent.draws == draws
    harness.answer(sent, Alive())
    harness.comm_thread._progress = partial(Progress, draws=later)
    assert report().draws == later


# ------------------------------------------------------------------------------------------------------ time and broker


def test_progress_is_sent_each_heartbeat_and_only_the_newest_is_repeated(harness: Any) -> None:
    for _ in range(3):
        harness.pass_time(Limits().heartbeat_seconds)
        assert harness.connection.take(Progress) == [Progress(steps=7, costs=SyncCosts(), cut_number=0)]


def test_a_budget_cut_is_confirmed_at_once_with_the_tokens_before_it(harness):
    cut = BudgetCut(number=3, before=1000, after=330, start=300, position=0.3, cooldown_from=0.3)
    answer = Alive(run_state=RunState(budget=Budget(tokens=330), budget_cuts=(cut,)))
    for tokens in (70, 80):
        harness.comm_thread._progress = partial(Progress, tokens=tokens)
        harness.answer(Progress(), answer)
    harness.pass_time(1.0)
    reports = harness.connection.take(Progress)
    assert [(one.tokens, one.cut_number, one.tokens_before_cut) for one in reports] == [(70, 3, 70), (80, 3, 70)]


def test_progress_reports_the_measured_link_times(harness):
    harness.pass_time(1.0)
    [heartbeat] = harness.connection.take(Progress)
    harness.encode(torch.ones(harness.flat.num_values[0]))
    harness.clock.advance(0.25)
    harness.answer(heartbeat, Alive())
    harness.clock.advance(0.5)
    harness.answer(*harness.connection.take(Offer), Accepted(id=ID))
    harness.comm_thread.mailbox.take()
    deliver = announce(harness, sent_at=0.5)
    harness.clock.advance(2.0)
    deliver()
    harness.pass_time(1.0)
    costs = harness.connection.take(Progress)[-1].costs
    assert (costs.round_trip_seconds, costs.upload_seconds, costs.download_seconds) == (0.25, 0.75, 2.0)


def test_the_overhead_includes_the_cpu_time_of_messaging(harness, monkeypatch):
    monkeypatch.setattr("isles.workers.learner.comm.thread.time.thread_time", lambda: 0.25)  # none passes in the worker
    harness.encode(torch.ones(harness.flat.num_values[0]))
    assert harness.comm_thread.costs.report().cycle_seconds == 0.25


@pytest.mark.parametrize(("has_dynamic_interval", "wanted"), [(False, []), (True, [StepTimesReported(0.25, 0.5)])])
def test_step_times_are_forwarded_only_with_dynamic_intervals(
    make_harness: Any, has_dynamic_interval: bool, wanted: list[StepTimesReported]
) -> None:
    harness = make_harness(sync=SYNC.model_copy(update={"has_dynamic_interval": has_dynamic_interval}))
    for typical in (0.2, 0.25):
        harness.answer(Progress(step_seconds=0.5), Alive(typical_step_seconds=typical))
    assert not harness.comm_thread.mailbox.wait(0.0)
    assert harness.comm_thread.mailbox.take() == wanted
    assert harness.comm_thread.mailbox.take() == []


def test_a_silent_broker_is_reported_once_and_its_return_once(harness: Any) -> None:
    harness.connection.client.heard_at = 0.0
    for _ in range(10):
        harness.pass_time(1.0)
        harness.comm_thread._watch_broker(harness.clock.now())
    assert harness.log.events() == ["broker.lost"]
    harness.connection.client.heard_at = harness.clock.now()
    for _ in range(3):
        harness.pass_time(1.0)
        harness.comm_thread._watch_broker(harness.clock.now())
    assert harness.log.events() == ["broker.lost", "broker.joined"]


def test_dropped_messages_are_logged_except_during_an_outage(harness: Any) -> None:
    harness.connection.dropped = {"unsent": 1, "unread": 0, "hints": 3}
    for _ in range(3):
        harness.pass_time(6.0)
    assert harness.log.records == [("info", "messages.dropped", {"unsent": 1, "unread": 0, "hints": 3})]
    harness.comm_thread._lost_at, harness.connection.dropped = 1.0, {"unsent": 9, "unread": 0, "hints": 0}
    harness.pass_time(6.0)
    assert harness.log.events().count("messages.dropped") == 1


def make_welcome(**fields: Any) -> Welcome:
    return Welcome(new_session="cccccccc", broker_incarnation="bbbbbbbb", seq=5, limits=Limits(), **fields)


def test_broker_restart_without_the_run_stops_the_learner(harness: Any) -> None:
    with pytest.raises(RefusedError, match="store was emptied"):
        harness.comm_thread._handle(ClientWelcomed(make_welcome()))


def test_broker_restart_with_other_settings_stops_the_learner(harness: Any) -> None:
    record = make_record(SYNC.model_copy(update={"interval_steps": 1 + SYNC.interval_steps}))
    with pytest.raises(RefusedError, match=r"settings of the run were changed.*Restart this worker"):
        harness.comm_thread._handle(ClientWelcomed(make_welcome(run_record=record)))


def test_broker_restart_with_other_features_stops_the_learner(harness: Any) -> None:
    record = make_record(SYNC)
    harness.comm_thread._handle(ClientWelcomed(make_welcome(run_record=record)))
    assert harness.comm_thread._last_seq == 5
    changed = record.model_copy(update={"features": ("step-scaling",)})
    with pytest.raises(RefusedError, match="settings of the run were changed"):
        harness.comm_thread._handle(ClientWelcomed(make_welcome(run_record=changed)))


def make_record(sync: SyncSettings) -> RunRecord:
    return RunRecord(run="toy", seed=1, sync=sync, budget=Budget(rounds=9), manifest_digest="0" * 64, manifest="{}")


@pytest.mark.parametrize(("code", "error"), [("fenced", FencedError), ("manifest", RefusedError)])
def test_a_refusal_ends_the_learner(harness: Any, code: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        harness.comm_thread._handle(Refused(code, "for a reason"))


def test_shards_are_asked_for_again_while_there_are_fewer_than_wanted(harness: Any) -> None:
    harness.submit(CommThread.request_shards, RequestShards(2, {9: 4}))
    (ask,) = harness.connection.take(Shards)
    assert (ask.num_wanted, ask.returned) == (2, {9: 4})
    harness.answer(ask, ShardsLeased(shards={1: 0}))
    assert harness.comm_thread.shards == {1: 0}
    harness.pass_time(6.0)
    assert harness.connection.take(Shards) == [Shards(num_wanted=2)]
    harness.answer(ask, ShardsLeased(shards={1: 0, 2: 5}))
    harness.pass_time(6.0)
    assert harness.connection.take(Shards) == []


def test_lost_shard_leases_are_requested_again(harness: Any) -> None:
    harness.submit(CommThread.request_shards, RequestShards(2, {}))
    harness.answer(harness.connection.take(Shards)[0], ShardsLeased(shards={1: 0, 2: 5}))
    harness.answer(Progress(), Alive(has_lost_shards=True))
    (ask,) = harness.connection.take(Shards)
    harness.answer(ask, ShardsLeased(shards={7: 0, 8: 0}))
    assert harness.comm_thread.shards == {7: 0, 8: 0}


def test_returned_shards_are_repeated_until_acknowledged(harness: Any) -> None:
    harness.submit(CommThread.request_shards, RequestShards(2, {9: 4}))
    harness.submit(CommThread.request_shards, RequestShards(2, {8: 1}))
    first, second = harness.connection.take(Shards)
    assert (first.returned, second.returned) == ({9: 4}, {9: 4, 8: 1})
    harness.answer(second, ShardsLeased(shards={1: 0}))
    harness.submit(CommThread.request_shards, RequestShards(2, {}))
    assert harness.connection.take(Shards) == [Shards(num_wanted=2)]


def test_requests_do_not_accumulate_during_an_outage(make_harness: Any) -> None:
    broker = MemoryBroker()
    connection = Connection(Hello(role="worker", id="us-0", incarnation="aaaaaaaa"), broker.connect(), ManualClock())
    harness = make_harness(connection=connection)
    for _ in range(100):
        harness.submit(CommThread.request_shards, RequestShards(2, {}))
        harness.submit(CommThread.fetch_version, 0)
        harness.pass_time(10.0)
    assert len(connection.client._asked) == 4  # shards, version, heads, progress


def test_leaving_sends_the_last_counters_and_stops_the_thread(harness: Any) -> None:
    harness.submit(CommThread._leave)
    assert [type(message) for message in harness.connection.asked] == [Progress, Leave]
    harness.answer(harness.connection.asked[-1], Done())
    assert harness.comm_thread._is_stopping


def test_thread_failure_reaches_the_mailbox_and_closes_the_connection(harness: Any) -> None:
    def poll(timeout: float) -> list[Any]:
        raise RefusedError("not you")

    harness.connection.poll = poll
    harness.comm_thread.start()
    harness.comm_thread._thread.join()
    assert isinstance(harness.comm_thread.mailbox.failure, IslesError)
    assert harness.connection.is_closed


def test_replies_are_handled_while_commands_keep_arriving(harness: Any) -> None:
    comm_thread, connection = harness.comm_thread, harness.connection
    commands_left = 100

    def report_and_get_another_command() -> Progress:
        nonlocal commands_left
        if commands_left:
            commands_left -= 1
            comm_thread.report()
        return Progress(steps=7)

    comm_thread._progress = report_and_get_another_command
    connection.poll = lambda _: [Answered(Leave(), Done())]  # ends the loop
    comm_thread.report()
    comm_thread._run()
    assert connection.is_closed
    assert commands_left == 98, "one command and one heartbeat come before the first poll"
