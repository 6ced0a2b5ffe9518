"""Programs that follow the newest release's docs keep working, and what any release stored opens.

See `support.releases`. A name may go if the changelog's first section lists it in a table under "Removed".

CI opens and replays every stored run. Replay reads neither data nor workers' checkpoints, so CI also resumes the oldest
and the newest release, and one run of each task and kind of checkpoint. The soak resumes each data version.
"""

import json
import os
import pkgutil
import re
import shutil
import subprocess
import sys
from pathlib import Path

import click
import numpy as np
import pytest
from safetensors.numpy import load_file

from isles.brokers.core import ledger
from isles.brokers.core.lineage import Lineage
from isles.brokers.store.index import RUN_RECORD
from isles.brokers.store.places import read_store
from isles.ops.cli.main import isles as top_command
from isles.ops.cli.main import run as run_command
from isles.ops.compose.region import Region
from isles.ops.settings import section_models
from isles.proto.auth.key_files import read_allow_list
from isles.proto.messages import HEADER_BYTES_MAX
from isles.proto.observability.events import EVENTS
from isles.proto.run.features import ADAPTIVE_WHITENING, FIXED_ORDER_SUMS, HALF_RESIDUAL, WIDE_WHITENING
from isles.workers.learner.identity import learner_seed
from support.ports import free_address
from support.releases import (
    ENDED,
    ISLES,
    LOWERED,
    NEWEST,
    NUM_PRIVATE_STEPS,
    ROLLED_BACK,
    ROOT,
    RUNS,
    STOPPED_EARLY,
    UNEQUAL,
    WHITENED,
    parameter_names,
    train_private_site,
    unpack,
    words_in,
)
from support.start_barrier import contributors

pytestmark = pytest.mark.timeout(400)
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH = "2d94610", "a192928", "f0f8e32c", "94fe3828", "c59699b6", "2b818bff"
SEVENTH, EIGHTH, NINTH, TENTH, ELEVENTH = "de1ead89", "77651d4e", "1f5edb56", "407b2f13", "37463dd6"
TWELFTH, THIRTEENTH, FOURTEENTH, FIFTEENTH = "782301a0", "b5e92e38", "602d6dd7", "36d6c5d4"


def of_releases(*commits):
    return pytest.mark.parametrize("release", commits, indirect=True)


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.fixture
def release(request, tmp_path, monkeypatch):
    """The commit of a release, with its archive unpacked in the current folder."""
    unpack(request.param, tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    monkeypatch.chdir(tmp_path)
    return request.param


@pytest.fixture
def interface(release, tmp_path):
    return json.loads((tmp_path / "interface.json").read_text())


def isles(*arguments):
    result = subprocess.run([*ISLES, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def removed_names(changelog):
    """Return the names in the first column of the tables under "Removed" in the first section of a changelog."""
    section = changelog.split("\n## ")[1].partition("### Removed")[2].partition("\n### ")[0]
    cells = re.findall(r"^ *\| ([^|]+)", section, re.MULTILINE)
    return words_in(" ".join(name for cell in cells for name in re.findall(r"`([^`]+)`", cell)))


@pytest.fixture(scope="module")
def removed():
    return removed_names((ROOT / "CHANGELOG.md").read_text())


def test_only_the_first_column_under_removed_lets_a_name_go():
    removed = "### Removed\n`up` stays.\n| `--old`, `gone` | `--new` |\n"
    newest = f"### Changed\n| `step` | x |\n{removed}### Fixed\n| `fit` | x |"
    changelog = f"# Changelog\n## 2\n{newest}\n## 1\n### Removed\n| `earlier` | x |"
    assert removed_names(changelog) == {"--old", "old", "gone"}


@pytest.mark.long  # it imports frameworks
@of_releases(NEWEST)
def test_documented_names_resolve_and_take_their_arguments(interface, removed):
    assert len(interface["names"]) > 150
    lost = []
    for path, arguments in interface["names"].items():
        owner, name = re.fullmatch(r"(.+)[:.](\w+)", path).groups()
        found = pkgutil.resolve_name(owner)
        if hasattr(found, name):
            known = parameter_names(getattr(found, name))
            lost += [f"{path}({one})" for one in set(arguments) - {*known, *removed}]
        elif name not in {*getattr(found, "model_fields", ()), *removed}:
            lost.append(path)
    assert lost == []


@of_releases(NEWEST)
def test_documented_commands_take_their_flags(interface, removed):
    lost = []
    for words, flags in interface["flags"].items():
        command = top_command
        for word in words.split():
            command = command and command.get_command(click.Context(command), word)
        if command:
            known = {flag for option in command.params for flag in (*option.opts, *option.secondary_opts)}
            lost += [f"{words} {flag}" for flag in set(flags) - known - removed]
        elif words.split()[-1] not in removed:
            lost.append(words)
    assert lost == []


@of_releases(NEWEST)
def test_documented_settings_and_events_keep_their_fields(interface, removed):
    known = {section: model.model_fields for section, model in section_models().items()} | dict(EVENTS)
    documented = interface["settings"] | {event: one for event, one in interface["events"].items() if event in EVENTS}
    lost = [f"{owner}: {one}" for owner, names in documented.items() for one in set(names) - {*known[owner], *removed}]
    assert [*lost, *(interface["events"].keys() - EVENTS.keys() - removed)] == []


@of_releases(*RUNS)
def test_every_stored_run_opens_and_replays(release, tmp_path, capsys):
    for name in RUNS[release]:
        summary = json.loads((tmp_path / name / "summary.json").read_text())
        is_finished = name in (ENDED, STOPPED_EARLY)
        assert run_command(["status", name, "--json"]) == (0 if is_finished else 2)
        assert json.loads(capsys.readouterr().out)["progress"] > 0
        assert run_command(["replay", name, "--json"]) == 0
        fragments = json.loads(capsys.readouterr().out)["fragments"]
        assert sum(one["num_versions"] for one in fragments) >= summary["rounds_committed"] > 0, name


def resume(folder):
    """Finish a stored run, check it, and return its summary and the steps that each learner took in all."""
    before = json.loads((folder / "summary.json").read_text())
    assert 0 < before["progress"] < 1
    after = json.loads(isles("up", f"--run-dir={folder.name}", "--json"))
    assert (after["status"], after["starts"], after["restarts"]) == ("finished", 2, 0)
    assert before.keys() <= after.keys()
    assert after["corpus_digest"] == before["corpus_digest"]
    logs = "".join(path.read_text() for path in (folder / "logs").glob("*.jsonl"))
    assert "run.changed" not in logs
    assert "checkpoint.damaged" not in logs
    # Learners count on from their checkpoints.
    drained = {one["learner"]: one for one in map(json.loads, logs.splitlines()) if one["event"] == "learner.drained"}
    assert sum(one["tokens"] for one in drained.values()) == after["tokens_merged"]
    isles("check", folder.name)
    isles("replay", folder.name)
    return after, {name: one["steps"] for name, one in drained.items()}


@pytest.mark.long
@of_releases(FIRST, soak(SECOND), soak(THIRD))
def test_a_stored_run_resumes_with_its_settings_and_replays(release, tmp_path):
    resume(tmp_path / "run")


def stored_record(folder):
    """Return the JSON of a run's record as it is on disk, without the migration of readers."""
    with read_store(folder) as store:
        return json.loads(store.index.value(RUN_RECORD))


def merge_records(folder):
    with read_store(folder) as store:
        return [
            [one.recipe for one in store.index.versions(fragment, 1, 1000, HEADER_BYTES_MAX)] for fragment in (0, 1)
        ]


def resume_with_todays_rules(folder):
    """Finish a stored run. Check that it keeps its choices and its rounds, and return the new merge records."""
    with read_store(folder) as store:
        record = ledger.run_record(store.index)
    before = merge_records(folder)
    resume(folder)
    assert stored_record(folder) == record.model_dump(mode="json")
    after = merge_records(folder)
    assert [new[: len(old)] for old, new in zip(before, after, strict=True)] == before
    added = [one for old, new in zip(before, after, strict=True) for one in new[len(old) :]]
    assert added
    assert all(set(one.features) >= {FIXED_ORDER_SUMS, ADAPTIVE_WHITENING, WIDE_WHITENING} for one in added)
    return added


@pytest.mark.soak
@of_releases(SEVENTH, EIGHTH)
def test_a_stored_run_that_waits_for_rounds_goes_on_with_todays_rules(release, tmp_path):
    assert stored_record(tmp_path / "run").get("may_wait_first", False) == (release == EIGHTH)
    resume_with_todays_rules(tmp_path / "run")
    after = stored_record(tmp_path / "run")
    assert (after["min_rounds"], "may_wait_first" in after) == (12, False)


@pytest.mark.soak
@of_releases(NINTH)
def test_a_stored_run_with_a_straggler_goes_on_with_todays_rules(release, tmp_path):
    recipes = [one for fragment in merge_records(tmp_path / UNEQUAL) for one in fragment]
    assert any(merged.scale > 1 for one in recipes for merged in one.ingredients)
    resume_with_todays_rules(tmp_path / UNEQUAL)


@pytest.mark.long
@of_releases(TENTH)
def test_a_stored_run_keeps_its_lowered_budget_and_the_order_of_its_private_data(release, tmp_path):
    with read_store(tmp_path / LOWERED) as store:
        record = ledger.run_record(store.index)
    assert [(cut.before, cut.after) for cut in record.budget_cuts] == [(12000, 6000)]
    summary, _ = resume(tmp_path / LOWERED)
    assert summary["tokens_merged"] == pytest.approx(6000, rel=0.05)
    [order] = (tmp_path / LOWERED).rglob("data-order.json")
    assert json.loads(order.read_text())["seed"] == learner_seed(record.seed, "us-0", 0)
    assert "optimizer.differs" not in (tmp_path / LOWERED / "logs/us-0.jsonl").read_text()


def decays(folder):
    """Return whether each worker's newest contribution keeps its weight decay apart from its delta."""
    with read_store(folder) as store:
        return [bool(store.index.row(worker, 0).contribution.decay) for worker in ("us-0", "us-1")]


@pytest.mark.soak
@of_releases(ELEVENTH)
def test_a_stored_run_with_whitened_rounds_goes_on_with_a_single_weight_decay(release, tmp_path):
    folder = tmp_path / WHITENED
    assert sum(one.merge_rule == "whitened" and HALF_RESIDUAL in one.features for one in merge_records(folder)[0]) >= 2
    assert decays(folder) == [False, False]
    assert any(HALF_RESIDUAL in one.features for one in resume_with_todays_rules(folder))
    assert decays(folder) == [True, True]
    [line] = (one for one in (folder / "logs/broker.jsonl").read_text().splitlines() if "run.migrated" in one)
    assert "is now applied once" in line


@pytest.mark.long
@of_releases(soak(TWELFTH), soak(THIRTEENTH), soak(FOURTEENTH), FIFTEENTH)
def test_a_stored_run_with_whitened_rounds_and_separate_weight_decay_resumes(release, tmp_path):
    folder = tmp_path / WHITENED
    assert (merge_records(folder)[0][-1].merge_rule, decays(folder)) == ("whitened", [True, True])
    resume_with_todays_rules(folder)
    assert decays(folder) == [True, True]
    assert "is now applied once" not in (folder / "logs/broker.jsonl").read_text()


@of_releases(ELEVENTH, TWELFTH, THIRTEENTH, FOURTEENTH, FIFTEENTH)
def test_a_stored_checkpoint_exports_the_weights_of_its_run_without_the_store(release, tmp_path):
    shutil.copytree(tmp_path / WHITENED / "workers", "saved")
    stopped = (tmp_path / WHITENED).rename("moved")
    (tmp_path / "export").mkdir()
    assert run_command(["export", "saved", "--output=export/model.safetensors"]) == 0
    assert np.array_equal(flat_weights(tmp_path / "export"), flat_weights(stopped))


@pytest.mark.long
@of_releases(EIGHTH)
@pytest.mark.parametrize(
    ("earlier", "results", "later", "name"),
    [(ENDED, ENDED, "run", ""), ("volumes/store/runs/run-1", "volumes/results/runs/run-1", "volumes/store", "second")],
    ids=["isles up --after", "NEXT_RUN"],
)
def test_a_replaced_run_stays_ended_exports_and_is_known_to_the_next(release, tmp_path, earlier, results, later, name):
    with read_store(tmp_path / earlier) as old, read_store(tmp_path / later) as new:
        assert Lineage.read(new.index) == Lineage(name=name, replaced=[old.index.value(ledger.STORE_NAME).decode()])
    summary = json.loads((tmp_path / results / "summary.json").read_text())
    status = isles("status", earlier, "--json")
    assert json.loads(status)["progress"] == pytest.approx(summary["tokens_merged"] / 12000)
    assert "An operator has ended the run" in status
    (tmp_path / "export").mkdir()
    isles("export", earlier, "--output=export/model.safetensors")
    assert np.array_equal(flat_weights(tmp_path / "export"), flat_weights(tmp_path / results))
    isles("replay", earlier)


@of_releases(SEVENTH)
def test_a_stored_invite_gives_a_region_two_keys_that_its_run_allows(release, tmp_path):
    region = Region.read(tmp_path)
    assert (region.invite.region, region.invite.broker) == ("tokyo", "tcp://203.0.113.7:7741")
    allowed = read_allow_list(tmp_path / "run/keys").model_dump_json()
    assert len({key.public for key in region.keys.values() if key.public in allowed}) == 2


@pytest.mark.long
@of_releases(SECOND)
def test_a_stored_lora_run_trains_on_exactly_the_rest_of_its_epoch(release, tmp_path):
    assert "380 training examples with 9,795 tokens" in (tmp_path / "lora/logs/us-0.jsonl").read_text()
    adapter = tmp_path / "lora/model/adapter_model.safetensors"
    before = load_file(adapter)
    summary, steps = resume(tmp_path / "lora")
    # The chats differ in length, so other examples would give another sum.
    assert (summary["tokens_merged"], steps) == (9795, {"us-0": 380 // 4})
    after = load_file(adapter)
    assert after.keys() == before.keys()
    assert all((after[name] != before[name]).any() for name in before)


@pytest.mark.soak
@of_releases(FOURTH)
def test_a_stored_run_of_private_sites_keeps_its_budget_and_replays(release, tmp_path):
    summary, steps = resume(tmp_path / "sites")
    assert steps.keys() == {"us-0", "eu-0"}
    assert summary["tokens_merged"] == pytest.approx(6000, rel=0.2)


@pytest.mark.long
@of_releases(FOURTH, soak(FIFTH))
def test_a_stored_privacy_ledger_counts_on(release, tmp_path):
    from support.private_site import epsilon_for

    spent = train_private_site(tmp_path, NUM_PRIVATE_STEPS + 5)
    assert spent == pytest.approx([epsilon_for(NUM_PRIVATE_STEPS), epsilon_for(NUM_PRIVATE_STEPS + 5)])


def flat_weights(folder):
    [file] = (path for path in folder.glob("*.safetensors") if not path.name.startswith("undone-"))
    return np.concatenate([values.ravel() for _, values in sorted(load_file(file).items())])


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "name"),
    [
        # One run of each data version from 2 on. Version 1 is that of the second release's LoRA run.
        (THIRD, "streamed"),
        soak(FOURTH, "classifier"),
        (FIFTH, "t5"),
        soak(SIXTH, "classifier"),
        soak(SEVENTH, "classifier"),
        (NINTH, "classifier"),
        soak(TENTH, "lora"),
        soak(ELEVENTH, "lora"),
        soak(TWELFTH, "lora"),
        soak(THIRTEENTH, "lora"),
        soak(FOURTEENTH, "lora"),
        (FIFTEENTH, "lora"),
        soak(THIRD, "qlora"),
        soak(EIGHTH, "lora"),
        soak(NINTH, "lora"),
    ],
    indirect=["release"],
)
def test_a_stored_run_ends_with_the_weights_that_its_release_reached(release, tmp_path, name):
    finished, stopped = tmp_path / "finished" / name, flat_weights(tmp_path / name / "model")
    summary, _ = resume(tmp_path / name)
    expected = json.loads((finished / "summary.json").read_text())
    for key in ("tokens_merged", "rounds_committed", "contributions", "num_parameters"):
        assert summary[key] == expected[key], key
    # The run is deterministic, but processors round differently, and the codec can turn that into whole steps.
    error = np.linalg.norm(flat_weights(tmp_path / name / "model") - flat_weights(finished))
    assert error <= 0.1 * np.linalg.norm(flat_weights(finished) - stopped)


@pytest.mark.long
@of_releases(FIFTH)
def test_a_stored_rollback_keeps_its_points_and_can_be_undone(release, tmp_path):
    folder = tmp_path / ROLLED_BACK
    stored, before_rollback = json.loads((tmp_path / "points.json").read_text()), flat_weights(folder)
    listed = json.loads(isles("rollback", ROLLED_BACK, "--json"))
    assert any(point["is_undone"] for point in stored["points"])
    for old, new in zip(stored["points"], listed["points"], strict=True):
        assert old.items() <= new.items()

    shutil.copytree(folder, "undone")
    isles("rollback", "undone", f"--to={stored['undo_round']}")
    (tmp_path / "export").mkdir()
    isles("export", "undone", "--output=export/model.safetensors")
    assert np.array_equal(flat_weights(tmp_path / "export"), before_rollback)


@pytest.mark.soak
@of_releases(FIFTH)
def test_a_stored_rollback_ends_as_in_its_release(release, tmp_path):
    folder, finished = tmp_path / ROLLED_BACK, tmp_path / "finished" / ROLLED_BACK
    before_rollback = flat_weights(folder)
    summary = json.loads(isles("up", f"--run-dir={ROLLED_BACK}", "--json"))
    expected = json.loads((finished / "summary.json").read_text())
    assert expected["tokens_undone"] > 0
    for key in ("status", "tokens_merged", "tokens_undone", "rounds_committed", "contributions"):
        assert summary[key] == expected[key], key
    error = np.linalg.norm(flat_weights(folder) - flat_weights(finished))
    assert error <= 0.1 * np.linalg.norm(flat_weights(finished) - before_rollback)
    isles("check", ROLLED_BACK)
    isles("replay", ROLLED_BACK)


@pytest.mark.long
@of_releases(SIXTH)
def test_a_stored_early_stop_holds_with_its_best_model(release, tmp_path):
    folder = tmp_path / STOPPED_EARLY
    stored, last = json.loads((folder / "summary.json").read_text()), flat_weights(folder)
    best = flat_weights(folder / "models/best")
    assert stored["early_stop"]["patience"] == 2
    for report in (isles("status", STOPPED_EARLY, "--json"), isles("up", STOPPED_EARLY, "--json")):
        for key in ("best", "early_stop"):
            assert stored[key].items() <= json.loads(report)[key].items(), key
    (tmp_path / "export").mkdir()
    isles("export", STOPPED_EARLY, "--output=export/model.safetensors")
    assert np.array_equal(flat_weights(tmp_path / "export"), last)
    assert np.array_equal(flat_weights(folder / "models/best"), best)


@pytest.mark.soak
@of_releases(SIXTH)
def test_a_stored_early_stop_ends_when_the_patience_is_raised(release, tmp_path):
    stored = json.loads((tmp_path / STOPPED_EARLY / "summary.json").read_text())
    summary = json.loads(isles("up", STOPPED_EARLY, "--early-stopping-patience=4", "--json"))
    assert (summary["status"], summary["early_stop"]["patience"]) == ("finished", 4)
    assert summary["tokens_merged"] > stored["tokens_merged"]
    assert summary["best"]["loss"] <= stored["best"]["loss"]
    isles("check", STOPPED_EARLY)
    isles("replay", STOPPED_EARLY)


@pytest.mark.long
@of_releases(SECOND)
def test_a_sharded_learner_continues_with_the_optimizer_state_of_its_checkpoint(release, tmp_path):
    _, steps = resume(tmp_path / "sharded")
    files = list((tmp_path / "sharded/workers/us-0").glob(f"checkpoint-{steps['us-0']}-*-rank*.safetensors"))
    assert len(files) == 2
    # The only scalars are AdamW's step counts, which would have started again at 0 without the stored state.
    assert {int(one) for file in files for one in load_file(file).values() if one.ndim == 0} == {steps["us-0"]}


@pytest.mark.long
@of_releases(NEWEST)
def test_the_released_example_task_trains(release):
    flags = ("--task=examples.own_task:make", "--run-dir=spirals", "--workers=us=1", "--rounds=60")
    summary = json.loads(isles("up", *flags, "--json"))
    assert summary["val_loss_last"] < summary["val_loss_first"]


@pytest.mark.soak
@of_releases(NEWEST)
def test_the_released_minimal_task_trains(release, start_together):
    start_together(2)
    flags = ("--task=examples.minimal_task:Sine", "--workers=2", "--epochs=20", "--batch-size=32")
    summary = json.loads(isles("up", "sine", *flags, "--learning-rate=0.01", "--json"))
    assert len(contributors(Path("sine/logs/broker.jsonl"))) == 2
    assert summary["val_loss_last"] < summary["val_loss_first"] / 10


@of_releases(NEWEST)
@pytest.mark.parametrize(
    ("script", "loss_max"),
    [
        soak("own_loop.py", 0.1),
        soak("accelerate_loop.py", 0.1),
        soak("lightning_module.py", 0.1),
        soak("transformers_trainer.py", 1.0),
        soak("trl_sft.py", 2.0),
        soak("multi_gpu.py ddp", 0.3),
        soak("multi_gpu.py fsdp", 0.3),
    ],
)
def test_a_released_example_script_learns_and_finishes_its_run(release, script, loss_max):
    address, launcher = free_address(), []
    environment = os.environ | {"ISLES_WORKER__BROKER": str(address), "HF_HUB_OFFLINE": "1"}
    services = [["broker", f"--port={address.control_port}"], ["outer", f"--broker={address}"]]
    processes = [subprocess.Popen([*ISLES, *arguments]) for arguments in services]
    try:
        if script.startswith("multi_gpu"):
            launcher = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
            launcher.append(f"--master-port={free_address().control_port}")
            environment |= {
                "ISLES_RUN__TOKENS": "100000",
                "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
            }
        command = [sys.executable, *launcher, *f"examples/{script}".split()]
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr
        assert json.loads(isles("status", f"--broker={address}", "--timeout=60", "--json"))["progress"] == 1
    finally:
        for process in processes:
            process.kill()
            process.wait()
    assert float(result.stdout.split()[-1]) <= loss_max
