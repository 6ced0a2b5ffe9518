"""When the plan of `isles up --chaos` begins, and how it changes the commands of the children."""

import json
from types import SimpleNamespace

from isles.ops.chaos import launcher_hook
from isles.ops.chaos.launcher_hook import WATERMARK_BYTES, BrokerDiskFiller, ChaosSession, link_to_relay
from isles.ops.chaos.plan import Plan
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings
from support.platforms import needs_linux
from support.ports import free_address


@needs_linux
def test_a_plan_begins_once_every_worker_of_this_start_has_contributed(tmp_path):
    def log(event, **fields):
        with folder.log("broker").open("a") as file:
            print(json.dumps({"event": event, **fields}), file=file)

    folder = RunFolder(tmp_path)
    folder.logs.mkdir()
    log("contribution.accepted", learner="eu-0")
    session = ChaosSession(
        Plan(),
        folder,
        settings=UpSettings(workers="us=1,eu=1"),
        broker=free_address(),
        relays={},
        commands={"broker": ["broker"]},
        is_ending=lambda: False,
    )
    log("contribution.accepted", learner="us-0")
    log("round.committed")
    assert not session._has_begun()
    log("contribution.accepted", learner="eu-0")
    assert session._has_begun()


@needs_linux
def test_a_relay_and_both_routes_of_its_worker_pass_their_proxies(tmp_path):
    commands = {"broker": ["broker"], "relay-us": ["broker"], "us-0": ["worker"]}
    session = ChaosSession(
        Plan(),
        RunFolder(tmp_path),
        settings=UpSettings(workers="us=1"),
        broker=free_address(),
        relays={"us": free_address()},
        commands=commands,
        is_ending=lambda: False,
    )
    session._route_through({"relay-us": "first", "us-0": "second", link_to_relay("us-0"): "third"})
    assert commands == {
        "broker": ["broker"],
        "relay-us": ["broker", "--upstream", "first"],
        "us-0": ["worker", "--broker", "second", "--relay", "third"],
    }


def test_on_a_shared_disk_the_broker_restarts_with_a_watermark_and_then_without(tmp_path, monkeypatch):
    commands, kills = {"broker": ["broker"]}, []
    monkeypatch.setattr(launcher_hook.Ballast, "refusal", lambda _: "the disk is shared")
    monkeypatch.setattr(launcher_hook, "send_signal", lambda process, _: kills.append(commands[process.role]))
    targets = SimpleNamespace(find=lambda: [SimpleNamespace(role="outer"), SimpleNamespace(role="broker")])
    filler = BrokerDiskFiller(tmp_path, commands, targets)
    filler.fill()
    filler.free()
    filler.free()
    assert kills == [["broker", "--disk-free-bytes-min", str(WATERMARK_BYTES)], ["broker"]]
