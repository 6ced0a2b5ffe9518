"""The summary leads with a better kept model, and a finished run's result outlives further training."""

import json
import os
from pathlib import Path

import pytest

from isles.ops.admin.best_model import chosen_model
from isles.ops.cli.main import run as run_command
from isles.ops.compose.results import ComposeHints
from isles.ops.follow.kept_results import collect_best, displaced_best_warnings, keep_finished
from isles.ops.follow.report import print_summary
from isles.ops.follow.result_folder import ResultFolder
from isles.ops.follow.summary import Loss, Summary
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.view import SiteMean
from isles.proto.messages import EarlyStop
from isles.proto.run.record import Budget
from isles.proto.runtime.staging import staged_folder


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def save_best(models, **fields):
    write(
        models / "best/validation.json",
        json.dumps({"run": "main", "validation_loss": 2.0, "round": 4, "tokens": 40} | fields),
    )
    write(models / "best/trained/run.json")


def ended(loss=3.0, **fields):
    own = {"status": "finished", "run": "main", "task": "hf", "rounds_committed": 9, "num_parameters": 1}
    return Summary(**own | {"val_loss_last": loss, "losses": (Loss(tokens=0, value=loss or 1),)} | fields)


@pytest.fixture
def folder(tmp_path):
    write(tmp_path / "results/model/adapter_config.json", "first")
    return ResultFolder(tmp_path / "results")


@pytest.fixture
def printed(folder, capsys):
    def printed(summary, hints=None):
        print_summary(folder, summary, Budget(tokens=9), hints)
        return " ".join(capsys.readouterr().out.split())

    return printed


@pytest.mark.parametrize(
    ("best", "summary", "leads"),
    [
        ({}, ended(early_stop=EarlyStop(patience=2, progress=0.5)), True),
        ({}, ended(1.0), False),  # the run went on without keeping its best
        ({}, ended(), True),
        ({}, ended(2.03), False),  # within the noise
        ({}, ended(2.1, val_loss_first=20), False),
        ({}, ended(2.03, early_stop=EarlyStop(patience=2, progress=0.5)), True),
        ({}, ended(1.0, tokens_merged=5, is_val_loss_not_finite=True), True),
        ({}, ended(tokens_merged=5), False),  # resumed without an evaluator
        ({}, ended(1.0, losses=(Loss(tokens=0, value=3), Loss(tokens=0, value=1))), True),  # then on all examples
        ({}, ended(None, tokens_merged=5), False),
        ({"round": 9}, ended(), False),
        ({"run": "other"}, ended(), False),
        ({"site_losses": {"us": 2}}, ended(1.0, site_mean=SiteMean({"loss": 3.0}, "us")), True),
        ({"site_losses": {"us": 2}}, ended(3.0, site_mean=SiteMean({"loss": 1.0}, "us")), False),
    ],
)
def test_the_commands_use_the_best_model_only_if_the_last_is_worse(folder, printed, best, summary, leads):
    save_best(folder.intermediate_models, **best)
    text = printed(summary)
    assert text.count(" --best ") == 2 * leads
    assert ("best loss 2.000 at 40 tokens" in text.partition("validation loss")[0]) == leads
    assert "rollback" not in text
    assert ("train longer" in text) != leads


def test_a_best_model_without_a_folder_gets_an_export_command(folder, printed):
    (folder.model_dir / "adapter_config.json").unlink()
    save_best(folder.intermediate_models)
    assert f"export --run-dir {folder.path} --best --output" in printed(ended())
    write(folder.intermediate_models / "best/trained/model.safetensors")
    assert " export " not in printed(ended())


def test_a_releases_best_model_is_named_but_refused_by_the_commands(folder, printed, capsys):
    write(folder.intermediate_models / "best/validation.json", '{"run": "main", "validation_loss": 2}')
    text = printed(ended())
    assert ("best adapter" in text, "--best" in text) == (True, False)
    assert "the commands use the last one" in text
    assert chosen_model(folder.intermediate_models / "best", wants_best=False) is None  # `sample` reads it as before
    assert run_command(["export", str(folder.path), "--best", "--output", str(folder.path / "out")]) == 2
    assert "since 0.7.0" in capsys.readouterr().err


@pytest.mark.parametrize(
    "command", [["sample", "."], ["export", ".", "--output=a"], ["export", "--broker=a:1", "--output=a"]]
)
def test_best_never_falls_back_to_the_last_model(folder, command, capsys, monkeypatch):
    monkeypatch.chdir(folder.path)
    assert run_command([*command, "--best"]) == 2
    assert "models/best" in capsys.readouterr().err


def test_under_compose_the_best_model_is_on_the_host(folder, printed, tmp_path):
    for number in (2, 4):
        with staged_folder(tmp_path / "volume/best", ["validation.json", "trained"]) as partial:
            save_best(tmp_path / "new", round=number, tokens=number)
            for entry in (tmp_path / "new/best").iterdir():
                entry.rename(partial / entry.name)
        collect_best(tmp_path / "volume", folder)
    text = printed(ended(), ComposeHints(BrokerEndpoint("broker:7700"), folder.path, Path("out"), tmp_path / "volume"))
    assert "at 4 tokens" in text
    assert "best adapter out/models/best last adapter out/model " in text
    assert f"exec follower isles export --run-dir {folder.path} --best --merge" in text


def test_a_displaced_best_model_is_collected_and_named(folder, tmp_path):
    save_best(volume := tmp_path / "volume")
    (volume / "best").rename(volume / "best-before-eu")
    save_best(volume, validation_loss=3.0)
    collect_best(volume, folder)
    [text] = displaced_best_warnings(folder, "main")
    assert text.startswith("models/best-before-eu (loss 2.000)")
    assert not displaced_best_warnings(folder, "other")


def test_a_best_model_that_is_replaced_during_the_copy_is_copied_again(folder, tmp_path, monkeypatch):
    def save(number):
        with staged_folder(tmp_path / "volume/best", []) as partial:
            write(partial / "validation.json", json.dumps({"run": "main", "validation_loss": 1, "round": number}))
            write(partial / "weights", str(number))

    def link_and_replace(source, target):
        monkeypatch.undo()
        os.link(source, target)
        save(2)

    save(1)
    monkeypatch.setattr(os, "link", link_and_replace)
    collect_best(tmp_path / "volume", folder)
    best = folder.intermediate_models / "best"
    assert (json.loads((best / "validation.json").read_text())["round"], (best / "weights").read_text()) == (2, "2")


def test_a_newer_best_model_replaces_only_the_files_of_the_earlier_one(folder, tmp_path):
    best = folder.intermediate_models / "best"
    write(best / "isles.json", '{"files": ["old-shard"]}')
    write(best / "old-shard")
    write(best / "notes.txt")
    save_best(tmp_path / "volume")
    collect_best(tmp_path / "volume", folder)
    assert [(best / name).exists() for name in ("validation.json", "old-shard", "notes.txt")] == [True, False, True]


@pytest.mark.parametrize("status", ["finished", "interrupted"])
def test_the_result_of_a_finished_run_outlives_the_next_export(folder, printed, status):
    write(folder.summary, ended(3.36, status=status).model_dump_json())
    keep_finished(folder)
    with staged_folder(folder.model_dir, ["adapter_config.json"]) as partial:
        write(partial / "adapter_config.json", "second")
    text = printed(ended(58.7, rounds_committed=20))
    if status == "interrupted":
        assert "earlier result" not in text
        return
    assert (folder.path / "finished-9/model/adapter_config.json").read_text() == "first"
    assert f"earlier result {folder.path}/finished-9/model (validation loss 3.360)" in text
    assert (folder.set_results_aside() / "finished-9").is_dir()
