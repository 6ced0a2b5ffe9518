"""Training on after the loss of a run folder, from a backup or from a worker's checkpoint."""

import re
import shlex
import shutil
from pathlib import Path

import pytest
import torch

from isles.ops.admin.reconfigure import read_record
from isles.ops.admin.rescue import find_rescue
from isles.ops.admin.stored_parameters import read_parameters
from isles.ops.cli.main import run
from isles.ops.cli.rescue_hint import train_the_rest
from isles.ops.run_dir import RunFolder

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", ["lora", pytest.param("gpt", marks=pytest.mark.soak)])
def test_a_run_outlives_its_folder(small_run, tiny_model, chat_file, tmp_path, monkeypatch, capsys, kind):
    def up(*arguments):
        done = small_run.isles("up", *arguments, "--workers=1", "--no-evaluator")
        assert done.returncode == 0, done.stderr

    monkeypatch.chdir(tmp_path)
    model = [f"--model={tiny_model(dtype=torch.bfloat16)}"] if kind == "lora" else []
    data, lost, restored = f"--data={chat_file()}", tmp_path / "lost", tmp_path / "restored"
    up(lost, *model, data, "--lora-rank=2" if model else "--task.width=16", "--lr=0.003", "--seed=5", "--tokens=500")
    assert run(["store", "copy", "lost", "restored/store"]) == 0
    up(restored, *model, data, "--tokens=5000")
    assert RunFolder(restored).read_summary()["tokens_merged"] >= 5000
    assert read_record(restored / "store").task_settings == read_record(lost / "store").task_settings

    wanted = read_parameters(lost / "store").tensors()
    shutil.rmtree(lost / "store")
    shutil.copy(restored / "workers/local-0/checkpoint-run.json", lost / "workers/local-0")  # with the larger budget
    assert run(["init", "next", "--from=lost/workers", *model]) == 2
    assert "Pass --data" in capsys.readouterr().err
    assert run(["init", "next", "--from=lost/workers", *model, data]) == 0
    torch.testing.assert_close(read_parameters(Path("next/store")).tensors(), wanted, rtol=0, atol=0)

    assert run(["export", "lost/workers", *model, f"--output={tmp_path / 'my model'}"]) == 0
    command = re.search("train the rest: isles (.*)", capsys.readouterr().out)[1]
    name, _, *flags = shlex.split(command.replace("--data PATH", shlex.quote(data)))
    if name == "up":
        up(tmp_path / "rescued", *flags)
        Path("my model/adapter_config.json").unlink()  # as for a classifier, which is always merged
        assert "--lora-rank 2" in train_the_rest(find_rescue(lost / "workers"), Path("my model"))
    else:
        assert run([name, "rescued", *flags]) == 0
    rest = 5000 - RunFolder(lost).read_summary()["tokens_merged"]
    for record in (read_record(Path(one, "store")) for one in ("next", "rescued")):
        assert (record.budget.tokens, record.learning_rate, record.seed) == (pytest.approx(rest, abs=1), 0.003, 6)
        assert record.manifest_digest == read_record(restored / "store").manifest_digest
