"""The dashboard's page in Chromium, for a run with workers on several hosts."""

import subprocess
import sys

import pytest

from isles.ops.run_dir import RunFolder
from support.page import SCRIPT, SCRIPT_FLAGS, open_page
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

FROZEN = """
import os, pathlib, signal, sys, threading, torch, isles
folder, model = pathlib.Path(sys.argv[1]), torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
learner = isles.Learner(model, optimizer)
for _ in learner.steps(300):
    if learner.name == "eu-gpu2":
        (folder / "frozen").touch()
        os.kill(os.getpid(), signal.SIGSTOP)
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    threading.Event().wait(0.02 if (folder / "frozen").exists() else 0.5)
for _ in range(90):  # longer than both timeouts
    (folder / "upload").write_bytes(bytes(100_000))
    threading.Event().wait(1)
(folder / "saved").touch()
"""


def test_the_page_shows_the_workers_of_all_hosts_and_the_error_that_failed_them(site, small_run, tmp_path):
    site.add_on_loopback("gpu1")
    site.add_on_loopback("gpu2")
    (tmp_path / "train.py").write_text(SCRIPT)
    (fault := site.folder / "fault").write_text("")
    flags = "--hosts=us=gpu1,eu=gpu2", f"--ssh-config={site.config}", f"--host-python={sys.executable}", *SCRIPT_FLAGS
    command = "up", small_run.run_dir, *flags, "--dashboard", "--", "python", "train.py", fault
    up = site.start(*command, stdout=subprocess.PIPE, text=True)
    with open_page() as page:
        page.open(next(line.split()[1] for line in up.stdout if line.startswith("Dashboard: ")))
        for name in ("us-gpu1", "eu-gpu2"):
            page.find(f'[data-learner="{name}"]', "training")
        page.find("#working", "2 of 2in 2 regions")
        page.find_calm_start()
        page.find("#loss-charts :is(.js-line, .point)")  # on a busy machine, the first chart stalls the page

        fault.write_text("crash")
        up.communicate(timeout=WAIT_SECONDS)
        page.find_failure()
        for name in ("us-gpu1", "eu-gpu2"):
            page.find("#events .bad", f"{name} died")


@pytest.mark.soak
def test_a_frozen_host_s_script_is_stopped_and_one_that_saves_slowly_is_not(site, small_run, tmp_path):
    site.add_on_loopback("gpu1")
    site.add_on_loopback("gpu2")
    (tmp_path / "train.py").write_text(FROZEN)
    flags = "--hosts=us=gpu1,eu=gpu2", f"--ssh-config={site.config}", f"--host-python={sys.executable}"
    flags += "--drain-seconds=20", "--stall-seconds=60", "--dashboard"
    command = "up", small_run.run_dir, *flags, "--", "python", "train.py", site.folder
    up = site.start(*command, stdout=subprocess.PIPE, text=True)
    with open_page() as page:
        page.open(next(line.split()[1] for line in up.stdout if line.startswith("Dashboard: ")))
        until(RunFolder(small_run.run_dir).model.exists, "the model", [up])
        assert not (site.folder / "saved").exists()
        up.communicate(timeout=2 * WAIT_SECONDS)
        page.find("#verdict", "Finished with errors")
        page.find("#findings", "eu-gpu2 was stopped, because it did nothing")
    assert (up.returncode, (site.folder / "saved").exists()) == (0, True)
    assert len(RunFolder(small_run.run_dir).read_summary()["warnings"]) == 1
