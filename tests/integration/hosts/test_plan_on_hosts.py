"""`isles plan --hosts` through real sshd."""

import json
import subprocess
import sys

import pytest

from support.manual import ROOT
from support.platforms import TRIAL_CONSENT
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_a_host_and_its_link_are_timed_and_keep_no_run(site, tmp_path):
    host = site.add_on_loopback("gpu1")
    (tmp_path / "train.py").write_text((ROOT / "examples/step_loop.py").read_text())
    flags = ["--hosts=eu=gpu1", f"--ssh-config={site.config}", f"--host-python={sys.executable}", "--down-gbit=0.003"]
    process = site.start("plan", "--json", *flags, *TRIAL_CONSENT, "--", "python", "train.py", stdout=subprocess.PIPE)
    answer = json.loads(process.communicate(timeout=WAIT_SECONDS)[0])["answer"]
    [worker] = answer["workers"]
    assert (worker["name"], worker["down_gbit"], answer["budget"]) == ("eu-gpu1", 0.003, 3000)
    assert worker["up_gbit"] not in (0, 2, 10)
    assert site.clients() == {}
    host.wait_until_idle()
    assert list((host.home / ".cache/isles/runs").iterdir()) == []
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


def test_a_trial_cannot_change_a_file_of_the_host(site, tmp_path):
    host = site.add_on_loopback("gpu1")
    (model := host.home / "model.pt").write_text("trained")
    script = f"import isles\nopen('own.pt', 'w')\nopen({str(model)!r}, 'w')\nisles.Learner(model, optimizer)"
    (tmp_path / "train.py").write_text(script)
    flags = ["--hosts=eu=gpu1", f"--ssh-config={site.config}", f"--host-python={sys.executable}"]
    process = site.start("plan", *flags, "--", "python", "train.py", stderr=subprocess.PIPE)
    error = process.communicate(timeout=WAIT_SECONDS)[1].splitlines()[-1]
    assert (process.returncode, model.read_text()) == (2, "trained")
    assert "model.pt" in str(error)
    assert "--allow-writes FOLDER" in str(error)
    host.wait_until_idle()
