"""A run that keeps the weight decay apart merges the workers and relays of 0.11.0, with keys, but not its outers."""

import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
import torch

from isles import Budget, Learner, SyncSettings
from isles.brokers.store.store import Store
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.main import run
from isles.proto.auth.key_files import client_file
from isles.proto.client.route import Route
from support.ports import free_address
from support.releases import RELEASED_ISLES, check_out, command_for
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_WORKER = """
import pathlib, sys, torch
from isles import Learner

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
with Learner(model, optimizer, broker=sys.argv[1], key=pathlib.Path(sys.argv[2]), learner="old") as learner:
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    learner.step(tokens=1)
    sys.exit(not learner.drain())
"""


def test_released_workers_and_relays_are_merged_beside_new_ones(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    release, keys = check_out("37463dd6", tmp_path / "old"), KeyFolder(tmp_path / "keys")
    keys.make(0)
    keys.add("outer", "outer", 0)
    for relay in ("new-relay", "old-relay"):
        keys.add(relay, "relay", 0)
    for worker in ("old", "via-new-relay", "via-old-relay"):
        keys.add(worker, "worker", 0, relays=["new-relay", "old-relay"])
    home, toys = free_address(), []
    outer = ["outer", f"--broker={home}", f"--key={client_file(keys.path, 'outer')}"]
    with ExitStack() as stack:

        def start(*arguments, env=None):
            process = stack.enter_context(subprocess.Popen([*command_for(env), *arguments], env=env))
            stack.callback(process.terminate)

        start("broker", "--store=home", f"--port={home.control_port}", f"--keys={keys.path}")
        start(*outer)
        for relay, env in {"new-relay": None, "old-relay": release}.items():
            address, name = free_address(), f"via-{relay}"
            own = f"--store={relay}", f"--port={address.control_port}", f"--key={client_file(keys.path, relay)}"
            start("broker", *own, f"--upstream={home}", env=env)
            model, route = torch.nn.Linear(4, 4), Route(None, client_file(keys.path, name), str(address))
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
            settings = {"budget": Budget(tokens=10**6), "sync": SyncSettings(num_fragments=1)}
            learner = stack.enter_context(Learner(model, optimizer, broker=route, learner=name, **settings))
            toys.append((model, optimizer, learner))
        assert [learner.record.separates_decay for *_, learner in toys] == [True, False]
        for _ in range(3):
            for model, optimizer, learner in toys:
                model(torch.ones(4)).sum().backward()
                optimizer.step()
                learner.step(tokens=1)
            until(lambda: all([learner.flush(0.01) for *_, learner in toys]), "the round")  # noqa: C419 - each flushes
        (script := tmp_path / "worker.py").write_text(OLD_WORKER)
        old = [sys.executable, "-P", script, str(home), client_file(keys.path, "old")]
        subprocess.run(old, env=release, check=True, timeout=WAIT_SECONDS)
        refused = subprocess.run(
            [*RELEASED_ISLES, *outer, "--id=old"], env=release, capture_output=True, text=True, check=False
        )
        assert "the feature separate-decay" in refused.stderr + refused.stdout
    with closing(Store.open(tmp_path / "home")) as store:
        rows = store.index.rows(["old", "via-new-relay", "via-old-relay"], 0)
        found = {name: (row.state, bool(row.contribution.decay)) for name, row in rows.items()}
    assert found == {"old": ("merged", False), "via-new-relay": ("merged", True), "via-old-relay": ("merged", False)}
    assert run(["replay", "home"]) == 0
