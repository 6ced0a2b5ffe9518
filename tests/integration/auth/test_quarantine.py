"""Quarantine and release of a repeatedly rejected learner, with broker and outer processes."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import pytest

from isles.ops.cli.main import run as isles
from isles.proto.client.protocol import Answered, Refused
from isles.proto.codec import encode
from isles.proto.codec.frame import pack
from isles.proto.codec.registry import codec_named
from isles.proto.messages import (
    Accepted,
    AskHeads,
    Contribution,
    Heads,
    Init,
    Initialised,
    Message,
    Offer,
    Row,
    Stored,
    Upload,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.digests import digest_of
from support.broker_harness import blob_of

if TYPE_CHECKING:
    from tests.integration.auth.conftest import BrokerProcess

Vector = npt.NDArray[np.float32]
NUM_VALUES = 40
HONEST = ("us-1", "eu-1")
"""Learners whose keys have the same names."""
BAD = "service-9"
MANIFEST = Manifest.build([TensorSpec("w", (NUM_VALUES,), "float32", "parameter")], {}, 1)
RECORD = RunRecord(
    run="trial",
    seed=1,
    sync=SyncSettings(num_fragments=1, codec_up="fp32", codec_down="fp32", merge_rule="mean", grace_max_seconds=0.1),
    budget=Budget(tokens=10**9),
    manifest_digest=MANIFEST.digest,
    manifest=MANIFEST.to_text(),
)


def delta(seed: int) -> Vector:
    return (np.random.default_rng(seed).standard_normal(NUM_VALUES) * 0.01).astype(np.float32)


def nan_payload() -> bytes:
    """Return a payload with a NaN, which the encoder refuses to write."""
    vector = delta(0)
    vector[3] = np.nan
    planes = np.ascontiguousarray(vector.view(np.uint8).reshape(-1, 4).T)
    return pack(codec_named("fp32"), num_values=vector.size, scale_exponent=0, raw=planes.tobytes())


class ScriptedLearner:
    """A learner that contributes the given payloads."""

    def __init__(
        self, broker: BrokerProcess, key: str, name: str, ask_broker: Callable[..., Message], wait_for_event: Any
    ) -> None:
        self.name = name
        self.ask_broker, self.wait_for_event = ask_broker, wait_for_event
        self.connection = broker.join(key, "worker", name)
        self.num_offered = 0

    def initialise(self) -> None:
        first = np.zeros(NUM_VALUES, np.float32)
        payload = encode("fp32", first)
        assert isinstance(self.ask_broker(self.connection, Upload(blob=blob_of(payload)), payload), Stored)
        digest = digest_of(first.tobytes())
        info = VersionInfo(fragment=0, version=0, parameters_digest=digest, parameters=blob_of(payload))
        assert isinstance(self.ask_broker(self.connection, Init(run_record=RECORD, versions=(info,))), Initialised)

    def offer(self, payload: bytes) -> tuple[Contribution, Offer]:
        heads = self.ask_broker(self.connection, AskHeads())
        assert isinstance(heads, Heads)
        self.num_offered += 1
        contribution = Contribution(
            id=ContributionId(self.name, 0, self.connection.client.hello.incarnation, self.num_offered),
            base_version=heads.heads[0].version,
            blob=blob_of(payload),
            codec="fp32",
            tokens=100,
            steps=10,
            seconds=1.0,
        )
        return contribution, Offer(contribution=contribution)

    def contribute(self, payload: bytes) -> str:
        """Contribute a payload and return its final state."""
        contribution, offer = self.offer(payload)
        assert isinstance(self.ask_broker(self.connection, offer, payload), Accepted)
        while (row := self.row()).id != contribution.id or row.state == "pending":
            self.connection.poll(0.02)
        return row.state

    def row(self) -> Row:
        heads = self.ask_broker(self.connection, AskHeads())
        assert isinstance(heads, Heads)
        return heads.rows[0]


@pytest.fixture
def join_learner(
    broker: BrokerProcess, ask_broker: Callable[..., Message], wait_for_event: Any
) -> Callable[..., ScriptedLearner]:
    return lambda key, name: ScriptedLearner(broker, key, name, ask_broker, wait_for_event)


@pytest.mark.long
def test_rejected_learner_is_quarantined_until_released(
    broker: BrokerProcess,
    join_learner: Callable[..., ScriptedLearner],
    wait_for_event: Callable[..., Any],
    capsys: pytest.CaptureFixture[str],
) -> None:
    honest = [join_learner(name, name) for name in HONEST]
    honest[0].initialise()
    bad = join_learner("service", BAD)
    broker.spawn("outer", "--broker", broker.address, "--key", broker.key("outer"), "--id", "outer")
    assert [bad.contribute(nan_payload()) for _ in range(3)] == ["rejected"] * 3
    payload = encode("fp32", delta(9))
    bad.connection.ask(bad.offer(payload)[1], payload)
    refused = wait_for_event(
        bad.connection, Refused | Answered, lambda event: not isinstance(getattr(event, "reply", None), Heads)
    )
    assert isinstance(refused, Refused)
    assert refused.code == "quarantined"
    assert f"Too many consecutive contributions of worker {BAD} were rejected" in refused.text
    assert "is not finite" in refused.text
    again = broker.connect("service", "worker", BAD)
    assert wait_for_event(again, Refused).code == "quarantined", "a restart does not end the quarantine"
    for number, one in enumerate(honest):
        assert one.contribute(encode("fp32", delta(number))) == "merged"
    warned = {(one.name, one.subject) for one in broker.status().warnings}
    assert ("learner.quarantined", BAD) in warned
    endpoint = ("--broker", broker.address, "--key", str(broker.key("admin")))
    assert isles(["unquarantine", BAD, *endpoint]) == 0
    assert f"{BAD} is no longer quarantined" in capsys.readouterr().out
    released = join_learner("service", BAD)
    assert released.contribute(payload) == "merged"
    assert [line["learner"] for line in broker.events("learner.quarantined")] == [BAD]
    assert broker.status().totals.rejected == 3
