"""A loop with `share` that release 0.14.0 has left inside an epoch resumes, and skips no row."""

import json
import subprocess
import sys
from collections import Counter

import pytest

from support.releases import ISLES, RELEASED_ISLES, check_out
from support.wait import until

SCRIPT = """
import json, os, signal, sys, threading
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from isles import Learner

stop, num_batches = threading.Event(), 0
signal.signal(signal.SIGTERM, lambda *_: stop.set())
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
learner = Learner(model, optimizer, should_stop=stop.is_set)
loader = learner.share(DataLoader(range(203), 8, shuffle=True))


def train(epoch, rows):
    global num_batches
    model(rows[:, None] / 203).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    with open("seen", "a") as file:
        file.write(json.dumps([epoch, rows.tolist()]) + "\\n")
    num_batches += 1
    if num_batches == 40 and not Path("halted").exists():
        Path("halted").touch()
        stop.wait()


if sys.argv[1] == "epochs":
    for epoch in learner.epochs(3):
        for rows in loader:
            train(epoch, rows)
else:
    batches = (rows for _ in range(9) for rows in loader)
    for _ in learner.steps(78):
        train(0, next(batches))
"""


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("loop", ["epochs", "steps"])
@pytest.mark.in_ci("epochs")
def test_the_unfinished_epoch_begins_again(tmp_path, monkeypatch, loop):
    release = check_out("602d6dd7", tmp_path / "release")
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    (folder / "train.py").write_text(SCRIPT)
    words = ["up", "run", "--workers=1", "--port=0", "--json", "--", sys.executable, "train.py", loop]
    with subprocess.Popen([*RELEASED_ISLES, *words], env=release) as old:
        try:
            until(lambda: (folder / "halted").exists() or old.poll() is not None, "the second epoch")
        finally:
            old.terminate()
    num_before = len((folder / "seen").read_text().splitlines())
    summary = json.loads(subprocess.check_output([*ISLES, *words]))
    assert (num_before, summary["status"], summary["progress"]) == (40, "finished", 1)

    seen = [json.loads(line) for line in (folder / "seen").read_text().splitlines()]
    assert sorted(row for _, rows in seen[40:66] for row in rows) == list(range(203))
    if loop == "epochs":
        assert Counter(epoch for epoch, _ in seen[40:]) == {1: 26, 2: 26}
