"""Fetching the global parameters without joining as a learner."""

from typing import Any

import pytest
import torch
from torch import nn

from isles.proto.codec.torch_codec import encode
from isles.proto.errors import ManifestMismatchError, PayloadError, UnreachableError, UsageError
from isles.proto.messages import (
    AskVersion,
    BlobRef,
    Fetch,
    VersionReply,
)
from isles.workers.learner.comm.global_parameters import GlobalParameters, ModelParameters, ParameterFetcher


def fetcher(broker: Any, timeout_seconds: float = 60.0) -> ParameterFetcher:
    assert broker.record is not None
    return ParameterFetcher(
        broker.connection(), broker.record, address="memory", timeout_seconds=timeout_seconds, clock=broker.clock
    )


def is_same(held: GlobalParameters, broker: Any) -> bool:
    return all(torch.equal(held.fragments[fragment].values, values) for fragment, values in broker.values.items())


def test_first_fetch_uses_a_snapshot(broker: Any) -> None:
    broker.publish(1, torch.ones(12), tokens=40)
    held = fetcher(broker).update()
    assert held.versions == {0: 0, 1: 1}
    assert held.tokens == 20.0
    assert is_same(held, broker)


def test_cached_version_advances_by_updates_bit_for_bit(broker: Any) -> None:
    source = fetcher(broker)
    held = source.update()
    for step in range(3):
        broker.publish(0, torch.randn(15, generator=torch.Generator().manual_seed(step)), tokens=step)
    broker.asked.clear()
    newer = source.update(held)
    assert newer.versions == {0: 3, 1: 0}
    assert is_same(newer, broker)
    whole = broker.versions[0][-1].parameters
    assert whole is not None
    fetched = [message.digest for message in broker.asked if isinstance(message, Fetch)]
    assert len(fetched) == 3
    assert whole.digest not in fetched
    assert newer is held


def test_older_snapshot_advances_by_later_updates(broker: Any) -> None:
    for step in range(3):
        broker.publish(0, torch.randn(15, generator=torch.Generator().manual_seed(step)))
    broker.checkpoint = 1
    held = fetcher(broker).update()
    assert held.versions == {0: 3, 1: 0}
    assert is_same(held, broker)
    assert sum(isinstance(message, Fetch) for message in broker.asked) == 4


def test_missing_snapshot_falls_back_to_the_update_chain(broker: Any) -> None:
    source = fetcher(broker)
    held = source.update()
    broker.publish(0, torch.ones(15))
    head = broker.versions[0][-1]
    assert head.update is not None
    assert head.parameters is not None
    update = broker.blobs.pop(head.update.digest)
    del broker.blobs[head.parameters.digest]
    original = broker._version_reply

    def restore_update(message: AskVersion) -> VersionReply:
        if message.base_version is None:
            assert head.update is not None
            broker.blobs[head.update.digest] = update
        return original(message)

    broker._version_reply = restore_update  # type: ignore[method-assign]
    assert is_same(source.update(held), broker)


def test_wrong_updates_fall_back_to_a_snapshot(broker: Any) -> None:
    source = fetcher(broker)
    held = source.update()
    broker.publish(0, torch.ones(15))
    update = broker.versions[0][-1].update
    assert update is not None
    wrong = broker.keep(encode("int4", torch.ones(15)))
    broker.versions[0][-1] = broker.versions[0][-1].model_copy(update={"update": wrong})
    assert is_same(source.update(held), broker)
    assert [ask.base_version for ask in broker.asked if isinstance(ask, AskVersion)][-2:] == [None, 0]


def test_parameters_with_a_wrong_digest_are_refused(broker: Any) -> None:
    broker.versions[1][0] = broker.versions[1][0].model_copy(update={"parameters_digest": "0" * 64})
    with pytest.raises(PayloadError, match="do not match the outer's digest"):
        fetcher(broker).update()
    assert broker.count(AskVersion) < 20


def test_oversized_blob_is_not_fetched(broker: Any) -> None:
    huge = BlobRef(digest="f" * 64, size_bytes=1 << 40)
    broker.versions[0][0] = broker.versions[0][0].model_copy(update={"parameters": huge})
    with pytest.raises(PayloadError, match="at most"):
        fetcher(broker).update()
    assert broker.count(Fetch) == 0


def test_fetch_from_a_silent_broker_times_out(broker: Any) -> None:
    source = fetcher(broker, timeout_seconds=20.0)
    broker.is_silent = True
    before = broker.clock.now()
    with pytest.raises(UnreachableError):
        source.update()
    assert broker.clock.now() - before < 40.0


def test_version_0_stays_available(broker: Any) -> None:
    first = fetcher(broker).update()
    broker.publish(0, torch.ones(15))
    again = fetcher(broker).first()
    assert again.versions == {0: 0, 1: 0}
    assert all(torch.equal(again.fragments[n].values, first.fragments[n].values) for n in (0, 1))


def test_tied_tensors_appear_under_all_their_names(broker: Any) -> None:
    held = fetcher(broker).update()
    model = broker.new_model()
    held.load_into(model)
    tensors = held.tensors()
    assert tensors.keys() == dict(model.named_parameters(remove_duplicate=False)).keys()
    for name, parameter in model.named_parameters(remove_duplicate=False):
        assert torch.equal(parameter, tensors[name])
    assert torch.equal(tensors["first.weight"], tensors["third.weight"])


def test_parameters_are_not_loaded_into_another_model(broker: Any) -> None:
    held = fetcher(broker).update()
    with pytest.raises(ManifestMismatchError, match="no such tensor"):
        held.load_into(nn.Linear(3, 4))


def assert_holds_the_newest(model, broker):
    torch.testing.assert_close(model.state_dict(), fetcher(broker).update().tensors(), atol=0, rtol=0)


def test_a_float32_model_is_the_only_copy_and_advances_by_updates(broker: Any) -> None:
    model, source = broker.new_model(), fetcher(broker)
    held = source.first(ModelParameters(broker.record, model))
    broker.publish(0, torch.full((15,), 0.1), tokens=6)
    broker.asked.clear()
    source.update(held)
    assert [ask.base_version for ask in broker.asked if isinstance(ask, AskVersion)] == [0, 0]
    assert (broker.count(Fetch), held.versions, held.tokens) == (1, {0: 1, 1: 0}, 3.0)
    assert not any(one.values.numel() for one in held.fragments.values())
    assert_holds_the_newest(model, broker)
    torch.testing.assert_close(held.tensors(), dict(model.state_dict()), atol=0, rtol=0)


def test_a_model_that_was_changed_gets_the_global_parameters_again(broker: Any) -> None:
    model, source = broker.new_model(), fetcher(broker)
    held = source.update(ModelParameters(broker.record, model))
    for parameter in model.parameters():
        parameter.data.add_(1.0)
    with pytest.raises(UsageError, match="no longer holds"):
        held.tensors()
    source.first(held).load_into(model)
    assert_holds_the_newest(model, broker)
    model.first.weight.data.add_(1.0)
    assert torch.equal(held.tensors()["first.weight"], source.first().tensors()["first.weight"])


def test_a_16_bit_model_has_its_exact_values_beside_it(broker: Any) -> None:
    model, source = broker.new_model().bfloat16(), fetcher(broker)
    held = source.update(ModelParameters(broker.record, model))
    broker.publish(0, torch.full((15,), 0.001))
    source.update(held).load_into(model)
    assert is_same(held, broker)
    assert torch.equal(model.first.weight, held.tensors()["first.weight"].bfloat16())


def test_another_model_does_not_hold_the_parameters(broker: Any) -> None:
    held = fetcher(broker).update(ModelParameters(broker.record, model := nn.Linear(3, 4)))
    with pytest.raises(ManifestMismatchError, match="no such tensor"):
        held.load_into(model)
