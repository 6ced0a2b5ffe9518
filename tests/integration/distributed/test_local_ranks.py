"""Local tensors of a learner with several ranks."""

from pathlib import Path

import pytest
import torch
from integration.distributed.forms import Job
from integration.distributed.test_ranks import assert_match, run
from safetensors.torch import load_file
from torch import distributed as dist

from isles.ops.cli.main import run as isles
from isles.proto.run.manifest import Manifest

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def train(folder, form, until):
    if form == "plain" and dist.get_rank() > 0:
        return None
    with run(folder) as arguments:
        job = Job(form, is_tied=False)
        if Path(folder, "checkpoint").exists():  # only the checkpoint has the frozen tensor's values
            torch.nn.init.zeros_(dict(job.net.named_parameters()).get("up.bias", torch.empty(1)))
        patterns = ["head", "gain", "up.bias"]
        with job.join(**arguments, checkpoint_dir=Path(folder, "checkpoint"), local_tensors=patterns) as learner:
            while learner.num_steps < until:
                job.train()
        names = sorted(Manifest.from_text(learner.record.manifest).names)
        return {"values": job.values(), "shared": [learner.num_steps, learner.record.manifest_digest, names]}


def test_local_tensors_resume_in_every_form(ranks, tmp_path):
    for number, form in enumerate(["plain", "fsdp", "fsdp", "pipeline", "ddp", "plain"], 1):
        expected = ranks().run(train, tmp_path / "plain", "plain", 3 * number)[0]
        assert_match(ranks().run(train, tmp_path / "changing", form, 3 * number), expected)
        assert isles(["export", str(tmp_path / "changing/checkpoint"), f"--output={tmp_path / 'model'}"]) == 0
        rescued = load_file(next(tmp_path.glob("local-*-model.safetensors")))
        assert rescued.keys() == expected["values"].keys() - expected["shared"][2]
        for name, values in rescued.items():
            torch.testing.assert_close(values.flatten(), torch.tensor(expected["values"][name]).flatten())
    assert expected["shared"][2] == ["down.bias", "down.weight", "embed.weight", "up.weight"]
    assert any(expected["values"]["up.bias"])
