"""A worker on another network joins `isles up` with nothing but an invite."""

import json
import re
import sys

import pytest

from support.ports import free_address

pytestmark = pytest.mark.long

SETTINGS = "--task.layers=1 --task.width=32 --task.heads=1 --seed=7 --sync.interval-steps=6 --sync.codec-up=int8"
FETCH = "import sys, urllib.request as u; print(u.build_opener(u.HTTPCookieProcessor()).open(sys.argv[1]).read())"


@pytest.mark.soak
def test_a_worker_joins_with_the_invite_alone_and_survives_a_resume(machines, start, tmp_path):
    home, away = machines
    flags = "--bind=0.0.0.0 --workers=1 --no-evaluator --tokens=1B --step-seconds=0.2 --dashboard"
    up = start(*home, "isles", "up", *flags.split(), *SETTINGS.split())
    link = up.until(lambda: re.search(r"Dashboard: (http://127.0.0.1:7780/\S+)\n", up.output))[1]
    assert 'id="health"' in start(*home, sys.executable, "-c", FETCH, link).finish()
    start(*home, "isles", "invite", "--region=eu", "--host=10.0.0.1", "--name=guest").finish()
    (tmp_path / "away").mkdir()
    (tmp_path / "eu.invite").rename(tmp_path / "away/eu.invite")

    worker = start(*away, "isles", "worker", "--invite", "eu.invite", "--log-level=debug", folder=tmp_path / "away")
    worker.expect("contribution.merged")
    status = json.loads(start(*home, "isles", "status", "runs/demo", "--json", "--timeout=60").finish())
    assert [one["learner"] for one in status["regions"]["eu"]] == ["guest-1"]
    assert "key" in start(*away, "isles", "status", "--broker=10.0.0.1:7700", "--timeout=60").finish(3)

    up.terminate()
    up.finish(130)
    start(*home, "isles", "up").expect("guest-1 joined")
    worker.expect_more("contribution.merged", 9)  # more than can have been in flight

    start("isles", "keys", "revoke", "guest", "--keys=runs/demo/keys").finish()
    worker.finish(3)


def test_learners_share_an_invite_by_argument_and_by_variable(start, tmp_path, monkeypatch):
    import torch

    from isles import Budget, Learner, SyncSettings

    address, invite = free_address(), str(tmp_path / "eu.invite")
    start("isles", "keys", "new", "outer", "--role=outer").finish()
    start("isles", "invite", "--region=eu", "--name=eu", f"--broker={address}").finish()
    start("isles", "broker", "--keys=keys", f"--port={address.control_port}")
    first, second = ((model := torch.nn.Linear(4, 4), torch.optim.SGD(model.parameters())) for _ in range(2))
    with Learner(*first, invite=invite, budget=Budget(tokens=100), sync=SyncSettings(num_fragments=1)) as one:
        monkeypatch.setenv("ISLES_WORKER__INVITE", invite)
        with Learner(*second) as other:
            assert (one.name, other.name) == ("eu-1", "eu-2")
            assert torch.equal(first[0].weight, second[0].weight)
