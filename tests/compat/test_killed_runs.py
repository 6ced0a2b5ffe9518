"""Runs whose processes were all killed under a release open, replay and resume with nothing lost."""

import json
import subprocess
from contextlib import ExitStack

import pytest

from isles.brokers.store.places import read_store
from isles.ops.cli.main import run as run_command
from isles.proto import messages
from support.killed_runs import NUM_OFFERS, checkpoints_and_heads, offer_files
from support.ports import free_address
from support.releases import ISLES, KILLED, KILLED_RUNS, OUTBOX, unpack
from support.wait import until

pytestmark = pytest.mark.timeout(400)


@pytest.fixture
def stored(tmp_path, monkeypatch):
    """A function that unpacks an archive in the current folder, and returns the folder of one of its runs."""
    monkeypatch.chdir(tmp_path)

    def unpack_run(archive, name):
        unpack(archive, tmp_path)
        return tmp_path / name

    return unpack_run


def events(log, name):
    return [one for one in map(json.loads, log.read_text().splitlines()) if one["event"] == name]


def finish(run):
    """Resume a run to its end, and check that its history goes on from the stored heads."""
    heads = [head for _, head in checkpoints_and_heads(run)]
    summary = json.loads(subprocess.check_output([*ISLES, "up", f"--run-dir={run.name}", "--json"]))
    assert (summary["status"], summary["restarts"]) == ("finished", 0)
    with read_store(run) as store:
        for old in heads:
            kept = store.index.version(old.fragment, old.version)
            assert (kept.parameters_digest, kept.optimizer_digest) == (old.parameters_digest, old.optimizer_digest)
            assert store.index.head_version(old.fragment) > old.version
    for worker in ("us-0", "us-1"):
        log = run / "logs" / f"{worker}.jsonl"
        assert events(log, "checkpoint.damaged") == []
    assert run_command(["check", run.name]) == 0
    assert run_command(["replay", run.name]) == 0


@pytest.mark.parametrize(("archive", "name"), [(one, name) for one, runs in KILLED_RUNS.items() for name in runs])
def test_a_killed_run_opens_and_replays(stored, archive, name, capsys):
    run = stored(archive, name)
    assert run_command(["replay", name, "--json"]) == 0
    fragments = json.loads(capsys.readouterr().out)["fragments"]
    assert (
        sum(one["num_versions"] for one in fragments) >= len(events(run / "logs/broker.jsonl", "round.committed")) > 0
    )


@pytest.mark.long
@pytest.mark.parametrize("archive", KILLED_RUNS)
@pytest.mark.in_ci("2d94610-killed")
def test_a_run_that_was_killed_between_checkpoints_recomputes_its_momentum(stored, archive):
    run = stored(archive, KILLED)
    gaps = {(head.fragment, checkpoint, head.version) for checkpoint, head in checkpoints_and_heads(run)}
    assert all(0 < checkpoint < head for _, checkpoint, head in gaps)
    finish(run)
    recovered = events(run / "logs/outer.jsonl", "state.recovered")
    assert gaps <= {(one["fragment"], one["checkpoint"], one["version"]) for one in recovered}


@pytest.mark.long
@pytest.mark.parametrize("archive", ["782301a0", "b5e92e38", "602d6dd7", "36d6c5d4"])
@pytest.mark.in_ci("36d6c5d4")
def test_a_stored_relay_delivers_its_outbox_without_its_workers(stored, archive):
    run = stored(archive, OUTBOX)
    offered = [messages.unpack(file.read_bytes()).contribution for file in offer_files(run)]
    assert len(offered) == NUM_OFFERS
    assert all(one.decay for one in offered)

    def rows():
        with read_store(run) as store:
            return [store.index.row(one.id.learner, one.id.fragment) for one in offered]

    assert not {row.id for row in rows()} & {one.id for one in offered}
    home, relay = free_address(), free_address()
    brokers = {
        home: ["--store=store", "--keys=keys", "--log-file=logs/broker.jsonl", "--set=broker.versions_kept=100000"],
        relay: ["--store=relays/relay-us", "--key=keys/relay-us.key", f"--upstream={home}"],
    }
    with ExitStack() as stack:
        processes = []
        for address, flags in brokers.items():
            command = [*ISLES, "broker", f"--port={address.control_port}", *flags]
            processes.append(stack.enter_context(subprocess.Popen(command, cwd=run)))
            stack.callback(processes[-1].terminate)
        until(lambda: not offer_files(run), "an empty outbox", processes)
    assert [(row.contribution, row.state) for row in rows()] == [(one, "pending") for one in offered]

    finish(run)
    with read_store(run) as store:
        stored_versions = [store.index.versions(fragment, 1, 1000, messages.HEADER_BYTES_MAX) for fragment in (0, 1)]
    merged = {one.id for versions in stored_versions for info in versions for one in info.recipe.ingredients}
    assert {one.id for one in offered} <= merged
