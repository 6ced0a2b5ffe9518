"""The plan of `isles up --chaos` begins as soon as every worker has contributed."""

import json

from isles.ops.chaos.launcher_hook import ChaosSession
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
