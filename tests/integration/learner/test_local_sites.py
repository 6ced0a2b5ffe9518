"""Two sites with heads of different shapes, a broker and an outer, each in its own process."""

import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch
from integration.learner import site_script
from repo.test_docs_own_loop import address  # noqa: F401 - fixture
from safetensors.torch import load_file

from isles.workers.learner.checkpoint import read_verified
from support.wait import WAIT_SECONDS, until

NUM_CLASSES = {"north": 3, "south": 5}


def is_stored(store, tensor):
    """Return whether a file has the tensor's first four values."""
    values = tensor.flatten()[:4].numpy().tobytes()
    return any(values in path.read_bytes() for path in store.rglob("*") if path.is_file())


@pytest.mark.long
def test_heads_learn_stay_at_their_sites_and_survive_a_kill(address, tmp_path):  # noqa: F811
    def start(name):
        command = [sys.executable, "-P", site_script.__file__, name, address, str(NUM_CLASSES[name])]
        process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        killed = start("north")
        print("pause", file=killed.stdin, flush=True)
        until((tmp_path / "north.paused").exists, "the first steps", [killed])
        killed.kill()
        killed.wait(WAIT_SECONDS)
        first = load_file(tmp_path / "north.start")["head.weight"].clone()
        saved = read_verified(tmp_path / "north").buffers["head.weight"].clone()
        (tmp_path / "north.joined").unlink()
        sites = list(map(start, NUM_CLASSES))
        until(lambda: len(list(tmp_path.glob("*.joined"))) == 2, "both sites to join", sites)
        for process in sites:
            print("finish", file=process.stdin, flush=True)
        assert [process.wait(WAIT_SECONDS) for process in sites] == [0, 0]

    assert not torch.equal(saved, first)
    assert torch.equal(load_file(tmp_path / "north.start")["head.weight"], saved)
    ends = {name: load_file(tmp_path / f"{name}.end") for name in NUM_CLASSES}
    for name, num_classes in NUM_CLASSES.items():
        model = site_script.build(num_classes)
        assert not is_stored(tmp_path / "store", model.head.weight.detach())
        assert not is_stored(tmp_path / "store", ends[name]["head.weight"])
        model.load_state_dict(ends[name])
        inputs, labels = site_script.examples(num_classes, 1000)
        assert (model(inputs).argmax(1) == labels).float().mean() > 0.7
    assert all(torch.equal(ends["north"][name], ends["south"][name]) for name in ("body.0.weight", "body.0.bias"))
    stored = b"".join(path.read_bytes() for path in (tmp_path / "store").rglob("*") if path.is_file())
    assert b"body.0.weight" in stored
    assert b"head.weight" not in stored
