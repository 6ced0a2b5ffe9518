"""A later version with 40 features works with released brokers, relays and clients, whose lists hold 32."""

import json
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
from pydantic import ValidationError

from isles.brokers.routing import join
from isles.proto import messages, run_record
from isles.proto.client.route import Route
from isles.proto.features import TABLE
from isles.proto.manifest import Manifest, TensorSpec
from isles.proto.messages import Hello, Init, MergeRecord, Stored, Upload, VersionInfo, pack, unpack
from isles.proto.run_record import Budget, RunRecord, SyncSettings
from support.broker_harness import blob_of
from support.ports import free_address
from support.releases import RELEASED_ISLES, check_out
from support.wait import WAIT_SECONDS

FORTY = (*TABLE, *(f"later-{number}" for number in range(len(TABLE), 40)))
LISTED = FORTY[:32]
PARAMETERS = bytes(16)


@pytest.fixture(autouse=True)
def forty_features(monkeypatch):
    monkeypatch.setattr(run_record, "MORE_FEATURES", FORTY[32:])
    monkeypatch.setattr(messages, "MORE_FEATURES", FORTY[32:])


@pytest.fixture(
    scope="module",
    params=["a192928", *(pytest.param(one, marks=pytest.mark.soak) for one in ("f0f8e32c", "94fe3828")), "c59699b6"],
)
def release(request, tmp_path_factory):
    """The environment of a release that knows features."""
    return check_out(request.param, tmp_path_factory.mktemp("release"))


def record_with(features):
    manifest = Manifest.build([TensorSpec("a", (4,), "float32", "parameter")], {}, 1)
    return RunRecord(
        run="trial",
        seed=1,
        sync=SyncSettings(num_fragments=1),
        budget=Budget(tokens=1000),
        manifest_digest=manifest.digest,
        manifest=manifest.to_text(),
        features=features,
    )


def hello(name, **fields):
    return Hello(role="worker", id=name, incarnation="ab" * 8, **fields)


@pytest.mark.long
def test_a_released_broker_and_relay_serve_a_run_with_the_longest_list(release, tmp_path):
    home, relay, blob = free_address(), free_address(), blob_of(PARAMETERS)
    with ExitStack() as stack:

        def isles(*arguments):
            process = stack.enter_context(subprocess.Popen([*RELEASED_ISLES, *arguments], cwd=tmp_path, env=release))
            stack.callback(process.terminate)

        def welcomed(name, address):
            connection = stack.enter_context(closing(Route(str(address)).connect(hello(name))))
            return connection, connection.wait_for_welcome(WAIT_SECONDS, address=str(address)).welcome

        isles("broker", "--store=home", f"--port={home.control_port}")
        isles("broker", "--store=relay", f"--port={relay.control_port}", f"--upstream={home}")
        welcomed("early", relay)  # once the run exists, the broker would refuse a relay that lacks one of its features
        founder, _ = welcomed("founder", home)
        stored = founder.ask_and_wait(Upload(blob=blob), WAIT_SECONDS, address=str(home), payload=PARAMETERS)
        assert isinstance(stored, Stored)
        first = VersionInfo(fragment=0, version=0, parameters_digest="0" * 64, parameters=blob)
        founder.ask_and_wait(Init(run_record=record_with(LISTED), versions=(first,)), WAIT_SECONDS, address=str(home))

        for name, address in (("direct", home), ("relayed", relay)):
            assert welcomed(name, address)[1].run_record.features == LISTED
        status = subprocess.check_output([*RELEASED_ISLES, "status", f"--broker={home}", "--json"], env=release)
        assert json.loads(status)["run"] == "trial"


@pytest.mark.long
def test_the_features_of_a_release_can_all_be_listed(release):
    script = "from isles.proto.run_record import FEATURES; print(*FEATURES)"
    released = subprocess.check_output([sys.executable, "-Pc", script], env=release, text=True).split()
    assert released
    assert set(released) <= set(LISTED)


@pytest.mark.parametrize("feature", FORTY[32:])
def test_a_record_cannot_list_a_feature_beyond_the_first_32(feature):
    with pytest.raises(ValidationError, match="needed_features"):
        record_with((feature,))
    with pytest.raises(ValidationError, match="needed_features"):
        MergeRecord(ingredients=(), fraction=1.0, merge_rule="mean", settings_digest="0" * 64, features=(feature,))


def test_the_broker_checks_features_beyond_the_first_32(monkeypatch):
    monkeypatch.setattr(RunRecord, "needed_features", (FORTY[-1],))
    sent = unpack(pack(hello("new").with_capabilities()))
    assert (*sent.features, *sent.more_features) == FORTY
    assert join._hello_fault(sent, record_with(())) is None
    assert FORTY[-1] in join._hello_fault(sent.changed(more_features=()), record_with(())).text
