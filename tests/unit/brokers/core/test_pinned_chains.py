"""A slow client downloads the model once, while the run prunes the versions that it needs."""

import pytest

from isles.proto.messages import AskHeads, AskVersion, Leave


@pytest.fixture
def settings(settings):
    return settings.model_copy(update={"rollback_points": 0})


@pytest.fixture
def run_on(broker, outer, advance, checkpoint, monkeypatch):
    """Return a function that adds five versions after a checkpoint, which prunes all older ones."""
    monkeypatch.setattr(broker.router.state, "num_values", lambda _: 20)  # allows 160 bytes: 16 updates

    def run(times=1):
        for _ in range(times):
            head = broker.index.head_version(0)
            checkpoint(outer, head, state=f"state {head} ".encode() * 50)
            advance(head, head + 5)
        broker.advance(2)

    run(2)
    return run


@pytest.fixture
def late(broker, run_on):
    client = broker.client("worker", "late")
    client.join()
    return client


def stored(broker, reply):
    return {broker.index.blob(blob.digest) is not None for blob in (reply.snapshot.parameters, *reply.updates)}


def test_a_joiner_gets_its_pruned_chain_and_then_only_updates(broker, late, run_on):
    first = late.ask(AskVersion(fragment=0))
    run_on(3)
    assert late.fetch(first.snapshot.parameters) == b"state 5 " * 50
    assert [late.fetch(blob) for blob in first.updates] == [b"update %d " % one for one in range(6, 11)]
    for _ in range(2):  # the first reply may be lost
        second = late.ask(AskVersion(fragment=0, base_version=10))
        broker.advance(2)
        assert second.snapshot is None
        assert [late.fetch(blob) for blob in second.updates] == [b"update %d " % one for one in range(11, 26)]
    assert stored(broker, first) == {False}


def test_a_client_that_falls_far_behind_pins_only_its_chain(broker, late, run_on):
    first = late.ask(AskVersion(fragment=0))
    run_on(6)
    pruned = {blob for blob, was_used in broker.index.unused_blobs() if was_used}
    assert pruned == {first.snapshot.parameters, *first.updates}
    assert late.ask(AskVersion(fragment=0, base_version=10)).snapshot.version == 35


def test_a_damaged_update_is_not_offered(broker, late, run_on, advance):
    late.ask(AskVersion(fragment=0))
    run_on()
    broker.router.state.damaged.add(broker.index.version(0, 11).update.digest)
    run_on()
    assert late.ask(AskVersion(fragment=0, base_version=10)).snapshot.version == 15


@pytest.mark.long
@pytest.mark.parametrize(("client", "is_kept"), [("reads", True), ("relayed", True), ("idles", False), ("left", False)])
def test_a_chain_is_kept_while_its_client_may_be_downloading(broker, late, run_on, client, is_kept):
    first = late.ask(AskVersion(fragment=0))
    run_on(2)
    for blob in first.updates:
        late.deliver(Leave() if client == "left" else AskHeads())
        if client == "reads":
            late.fetch(blob)
        if client in ("relayed", "left"):
            broker.router.state.sessions.get(late.session).via = "relay"
        broker.advance(40)
    assert stored(broker, first) == {is_kept}


def test_a_full_store_drops_the_pins(broker, late, run_on):
    first = late.ask(AskVersion(fragment=0))
    run_on(2)
    broker.router.state.uploads.lacks_space = True
    broker.advance(2)
    assert stored(broker, first) == {False}
