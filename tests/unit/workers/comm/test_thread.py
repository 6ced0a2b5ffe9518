"""The communication thread, on a manual clock and a scripted connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Fetched, Refused
from isles.proto.client.protocol import Welcomed as ClientWelcomed
from isles.proto.codec.torch_codec import decode, encode
from isles.proto.digests import digest_of
from isles.proto.errors import FencedError, IslesError, RefusedError
from isles.proto.ids import ContributionId
from isles.proto.messages import (
    Accepted,
    Alive,
    AskHeads,
    AskVersion,
    BlobRef,
    Done,
    Error,
    Expired,
    Head,
    Heads,
    Hello,
    Leave,
    Limits,
    Offer,
    Progress,
    Rejected,
    Row,
    Shards,
    ShardsLeased,
    SyncCosts,
    VersionInfo,
    VersionReply,
    Welcome,
)
from isles.proto.run_record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.memory import MemoryBroker
from isles.workers.comm.global_parameters import parameters_digest
from isles.workers.comm.queues import DropPayload, FetchVersion, LeaveRun, RequestShards
from isles.workers.sync.events import PayloadEncoded, PayloadFailed, StepTimesReported, SyncRequested, VersionArrived

ID = ContributionId("us-0", 0, "aaaaaaaa", 1)
SYNC = SyncSettings(num_fragments=2, codec_up="int8", codec_down="int8")


# ------------------------------------------------------------------------------------------------------ contributing


def test_an_account_is_encoded_and_offered_with_its_books(harness: Any) -> None:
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


def test_an_account_that_was_handed_over_twice_is_encoded_once(harness: Any) -> None:
    for theta in (1.0, 2.0):
        harness.encode(torch.full((harness.flat.num_values[0],), theta))
    assert harness.comm_thread.mailbox.take() == [PayloadEncoded(ID)]
    (offer,) = harness.connection.take(Offer)
    assert offer.contribution.blob.digest == digest_of(harness.comm_thread.payloads[ID])


def test_zeros_that_no_token_stands_for_are_not_offered(harness: Any) -> None:
    harness.encode(torch.zeros(harness.flat.num_values[0]), tokens=0)
    assert harness.comm_thread.mailbox.take() == [PayloadEncoded(ID, is_zero=True)]
    assert harness.connection.take(Offer) == []
    assert harness.comm_thread.payloads == {}


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_what_is_not_finite_is_never_offered(harness: Any, value: float) -> None:
    theta = torch.zeros(harness.flat.num_values[0])
    theta[1] = value
    harness.encode(theta)
    (failed,) = harness.comm_thread.mailbox.take()
    assert isinstance(failed, PayloadFailed)
    assert failed.is_not_finite
    assert failed.reason.startswith("not finite")
    assert harness.connection.take(Offer) == []


def test_answers_from_which_something_follows_go_to_the_session_and_ask_for_the_version(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    harness.comm_thread.mailbox.take()
    (offer,) = harness.connection.take(Offer)
    for reply in (Accepted(id=ID), Expired(id=ID, head=9), Rejected(id=ID, reason="norm")):
        harness.answer(offer, reply)
        is_news = not isinstance(reply, Accepted)
        assert harness.comm_thread.mailbox.take() == ([reply] if is_news else [])
        assert harness.wanted() == ([0] if is_news else [])
        harness.comm_thread.mailbox.take()


def test_an_offer_that_the_broker_spoiled_is_made_again_with_the_same_bytes(harness: Any) -> None:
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


def test_an_offer_that_was_forgotten_is_not_made_again(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    (offer,) = harness.connection.take(Offer)
    harness.answer(offer, Error(code="internal", text="a mistake"))
    harness.submit(DropPayload(ID))
    harness.pass_time(20.0)
    assert harness.connection.take(Offer) == []
    assert harness.comm_thread.payloads == {}


def test_what_is_not_urgent_does_not_wake_the_courier(harness: Any) -> None:
    harness.comm_thread.submit(DropPayload(ID), is_urgent=False)
    assert harness.connection.num_wakes == 0
    harness.comm_thread.submit(FetchVersion(0))
    assert harness.connection.num_wakes == 1


def test_an_offer_that_the_broker_spoils_again_and_again_ends_the_learner_with_its_words(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    with pytest.raises(RefusedError, match=r"internal, \d+ times in a row\): a mistake"):  # noqa: PT012
        for _ in range(1000):
            (offer,) = harness.connection.take(Offer)
            harness.answer(offer, Error(code="internal", text="a mistake"))
            harness.pass_time(10.0)
    assert harness.clock.now() < 600.0


def test_an_offer_that_breaks_the_rules_ends_the_learner_with_the_brokers_words(harness: Any) -> None:
    harness.encode(torch.ones(harness.flat.num_values[0]))
    (offer,) = harness.connection.take(Offer)
    with pytest.raises(RefusedError, match="names other bytes"):
        harness.answer(offer, Error(code="conflict", text="this id names other bytes already"))


# ------------------------------------------------------------------------------------------------------ hints and heads


def test_the_hint_about_an_open_round_cues_everybody_but_its_own_learner(harness: Any) -> None:
    harness.hint("contribution", 1, fragment=1, version=3, learner="us-0")
    assert harness.comm_thread.mailbox.take() == []
    harness.hint("contribution", 2, fragment=1, version=3, learner="eu-0")
    assert harness.comm_thread.mailbox.take() == [SyncRequested(1, 3)]


def test_hints_about_newer_versions_and_verdicts_ask_for_them(harness: Any) -> None:
    harness.hint("version", 1, fragment=1, version=3)
    assert harness.wanted() == []
    harness.hint("version", 2, fragment=1, version=4)
    assert harness.wanted() == [1]
    harness.hint("settled", 3, fragment=0)
    assert harness.wanted() == [0]
    harness.hint("version", 4, fragment=99, version=4)
    assert harness.wanted() == []


def test_a_gap_in_the_hints_is_followed_by_a_look_at_all_heads(harness: Any) -> None:
    harness.pass_time(0.0)
    harness.connection.take(AskHeads)
    harness.hint("beat", 1)
    harness.hint("beat", 2)
    harness.pass_time(0.1)
    assert harness.connection.take(AskHeads) == []
    harness.hint("beat", 4)
    harness.pass_time(0.1)
    assert len(harness.connection.take(AskHeads)) == 1


def test_without_any_hint_all_heads_are_looked_at_every_few_seconds(harness: Any) -> None:
    for _ in range(3):
        harness.pass_time(6.0)
        (ask,) = harness.connection.take(AskHeads)
        heads = (Head(fragment=0, version=4), Head(fragment=1, version=3))
        harness.answer(ask, Heads(broker_incarnation="bbbbbbbb", seq=1, heads=heads))
        assert harness.wanted() == [0]


def test_a_verdict_in_the_rows_is_asked_for_until_it_was_delivered(harness: Any) -> None:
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


def bring_own_version(harness: Any, meanwhile: Callable[[], None] = lambda: None) -> torch.Tensor:
    """Version 4, of ones, is said to have the own contribution; the account afterwards, if the model is all zeros."""
    harness.submit(FetchVersion(0))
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
    account = harness.accounts.snapshots()[0]
    assert torch.equal(account.anchor, values)
    found: torch.Tensor = account.contribution(torch.zeros_like(values))
    return found


def test_a_version_is_taken_into_the_account_less_the_own_contribution_in_it(make_harness: Any) -> None:
    count = make_harness().flat.num_values[0]
    payload = encode("int8", torch.linspace(0.5, 1.0, count))
    assert torch.equal(bring_own_version(make_harness(payloads={ID: payload})), -decode(payload, num_values=count))


def test_a_contribution_that_was_closed_while_a_version_was_built_is_no_part_of_it(make_harness: Any) -> None:
    count = make_harness().flat.num_values[0]
    harness = make_harness(payloads={ID: encode("int8", torch.ones(count))})
    account = bring_own_version(harness, lambda: harness.comm_thread.submit(DropPayload(ID), is_urgent=False))
    assert torch.equal(account, torch.zeros(count))


# ------------------------------------------------------------------------------------------------------ time and broker


def test_progress_is_sent_each_heartbeat_and_only_the_newest_is_repeated(harness: Any) -> None:
    for _ in range(3):
        harness.pass_time(Limits().heartbeat_seconds)
        assert harness.connection.take(Progress) == [Progress(steps=7, costs=SyncCosts())]


def test_progress_reports_the_measured_link_times(harness):
    harness.pass_time(1.0)
    [heartbeat] = harness.connection.take(Progress)
    harness.encode(torch.ones(harness.flat.num_values[0]))
    harness.clock.advance(0.25)
    harness.answer(heartbeat, Alive())
    harness.clock.advance(0.5)
    harness.answer(*harness.connection.take(Offer), Accepted(id=ID))
    harness.comm_thread.mailbox.take()
    harness.hint("version", 1, fragment=0, version=4)
    bring_own_version(harness, lambda: harness.clock.advance(2.0))
    harness.pass_time(1.0)
    costs = harness.connection.take(Progress)[-1].costs
    assert (costs.round_trip_seconds, costs.upload_seconds, costs.download_seconds) == (0.25, 0.75, 2.0)


def test_the_overhead_includes_the_cpu_time_of_messaging(harness, monkeypatch):
    monkeypatch.setattr("isles.workers.comm.thread.time.thread_time", lambda: 0.25)  # none passes in the worker
    harness.encode(torch.ones(harness.flat.num_values[0]))
    assert harness.comm_thread.costs.report().cycle_seconds == 0.25 * SYNC.num_fragments


@pytest.mark.parametrize(("has_dynamic_interval", "wanted"), [(False, []), (True, [StepTimesReported(0.25, 0.5)])])
def test_the_fleets_pace_goes_to_the_session_if_the_run_has_dynamic_intervals(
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


def test_dropped_messages_are_told_now_and_then_but_not_while_the_broker_is_away(harness: Any) -> None:
    harness.connection.dropped = {"unsent": 1, "unread": 0, "hints": 3}
    for _ in range(3):
        harness.pass_time(6.0)
    assert harness.log.records == [("info", "messages.dropped", {"unsent": 1, "unread": 0, "hints": 3})]
    harness.comm_thread._lost_at, harness.connection.dropped = 1.0, {"unsent": 9, "unread": 0, "hints": 0}
    harness.pass_time(6.0)
    assert harness.log.events().count("messages.dropped") == 1


def make_welcome(**fields: Any) -> Welcome:
    return Welcome(
        new_session="cccccccc", protocol=(1, 0), broker_incarnation="bbbbbbbb", seq=5, limits=Limits(), **fields
    )


def test_a_broker_that_comes_back_without_the_run_ends_the_learner_with_what_to_do(harness: Any) -> None:
    with pytest.raises(RefusedError, match="store was emptied"):
        harness.comm_thread._handle(ClientWelcomed(make_welcome()))


def test_a_broker_that_comes_back_with_other_settings_ends_the_learner_with_what_to_do(harness: Any) -> None:
    record = make_record(SYNC.model_copy(update={"interval_steps": 1 + SYNC.interval_steps}))
    with pytest.raises(RefusedError, match=r"settings of the run were changed.*Restart this worker"):
        harness.comm_thread._handle(ClientWelcomed(make_welcome(run_record=record)))


def make_record(sync: SyncSettings) -> RunRecord:
    return RunRecord(run="toy", seed=1, sync=sync, budget=Budget(rounds=9), manifest_digest="0" * 64, manifest="{}")


@pytest.mark.parametrize(("code", "error"), [("fenced", FencedError), ("manifest", RefusedError)])
def test_a_refusal_ends_the_learner(harness: Any, code: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        harness.comm_thread._handle(Refused(code, "for a reason"))


def test_shards_are_asked_for_again_while_there_are_fewer_than_wanted(harness: Any) -> None:
    harness.submit(RequestShards(2, {9: 4}))
    (ask,) = harness.connection.take(Shards)
    assert (ask.num_wanted, ask.returned) == (2, {9: 4})
    harness.answer(ask, ShardsLeased(shards={1: 0}))
    assert harness.comm_thread.shards == {1: 0}
    harness.pass_time(6.0)
    assert harness.connection.take(Shards) == [Shards(num_wanted=2)]
    harness.answer(ask, ShardsLeased(shards={1: 0, 2: 5}))
    harness.pass_time(6.0)
    assert harness.connection.take(Shards) == []


def test_shards_that_were_lent_to_others_are_asked_for_anew(harness: Any) -> None:
    harness.submit(RequestShards(2, {}))
    harness.answer(harness.connection.take(Shards)[0], ShardsLeased(shards={1: 0, 2: 5}))
    harness.answer(Progress(), Alive(has_lost_shards=True))
    (ask,) = harness.connection.take(Shards)
    harness.answer(ask, ShardsLeased(shards={7: 0, 8: 0}))
    assert harness.comm_thread.shards == {7: 0, 8: 0}


def test_what_is_returned_is_said_until_it_was_heard(harness: Any) -> None:
    harness.submit(RequestShards(2, {9: 4}))
    harness.submit(RequestShards(2, {8: 1}))
    first, second = harness.connection.take(Shards)
    assert (first.returned, second.returned) == ({9: 4}, {9: 4, 8: 1})
    harness.answer(second, ShardsLeased(shards={1: 0}))
    harness.submit(RequestShards(2, {}))
    assert harness.connection.take(Shards) == [Shards(num_wanted=2)]


def test_questions_do_not_pile_up_while_the_broker_is_away(make_harness: Any) -> None:
    broker = MemoryBroker()
    connection = Connection(Hello(role="worker", id="us-0", incarnation="aaaaaaaa"), broker.connect(), ManualClock())
    harness = make_harness(connection=connection)
    for _ in range(100):
        harness.submit(RequestShards(2, {}))
        harness.submit(FetchVersion(0))
        harness.pass_time(10.0)
    assert len(connection.client._asked) == 4  # shards, version, heads, progress


def test_the_goodbye_brings_the_last_counters_and_ends_the_thread(harness: Any) -> None:
    harness.submit(LeaveRun())
    assert [type(message) for message in harness.connection.asked] == [Progress, Leave]
    harness.answer(harness.connection.asked[-1], Done())
    assert harness.comm_thread._is_stopping


def test_a_courier_that_dies_ends_the_learner_instead_of_leaving_it_alone(harness: Any) -> None:
    def poll(timeout: float) -> list[Any]:
        raise RefusedError("not you")

    harness.connection.poll = poll
    harness.comm_thread.start()
    harness.comm_thread._thread.join()
    assert isinstance(harness.comm_thread.mailbox.failure, IslesError)
    assert harness.connection.is_closed
