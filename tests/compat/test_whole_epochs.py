"""A run that release 0.15.0 began without `share` resumes at the same progress, once its script has that line."""

import json
import subprocess
import sys

import pytest

from support.releases import ISLES, RELEASED_ISLES, check_out
from support.wait import until

SCRIPT = """
import json, signal, threading
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from isles import Learner

stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
learner = Learner(model, optimizer, scheduler=scheduler, should_stop=stop.is_set)
loader = DataLoader(range(203), 8, shuffle=True)
for epoch in learner.epochs(4):
    for rows in loader:
        with open("seen", "a") as file:
            print(json.dumps([epoch, learner.step_number, optimizer.param_groups[0]["lr"]]), file=file)
        (0.01 * model(rows[:, None] / 203).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if learner.step_number == 39 and not Path("halted").exists():
            Path("halted").touch()
            stop.wait()
    scheduler.step()
"""


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_run_of_whole_epochs_goes_on_within_its_epoch(tmp_path, monkeypatch):
    release = check_out("36d6c5d4", tmp_path / "release")
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    (folder / "train.py").write_text(SCRIPT)
    words = ["up", "run", "--workers=1", "--port=0", "--json", "--", sys.executable, "train.py"]
    with subprocess.Popen([*RELEASED_ISLES, *words], env=release) as old:
        try:
            until(lambda: (folder / "halted").exists() or old.poll() is not None, "the second epoch")
        finally:
            old.terminate()
    num_before = len((folder / "seen").read_text().splitlines())
    (folder / "train.py").write_text(SCRIPT.replace("for epoch", "loader = learner.share(loader)\nfor epoch"))
    summary = json.loads(subprocess.check_output([*ISLES, *words]))
    assert (summary["status"], summary["progress"]) == ("finished", 1)

    seen = [json.loads(line) for line in (folder / "seen").read_text().splitlines()][num_before:]
    first = seen[0][1]
    assert num_before - 1 <= first <= num_before
    assert [step for _, step, _ in seen] == [*range(first, 4 * 26), 4 * 26 - 1]
    assert all((epoch, rate) == (step // 26, 0.5**epoch) for epoch, step, rate in seen[1:])
