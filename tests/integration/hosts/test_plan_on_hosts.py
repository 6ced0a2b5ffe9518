"""`isles plan --hosts` through real sshd."""

import json
import subprocess
import sys

import pytest

from support.manual import ROOT
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_a_host_and_its_link_are_timed_and_keep_no_run(site, tmp_path):
    host = site.add_on_loopback("gpu1")
    (tmp_path / "train.py").write_text((ROOT / "examples/step_loop.py").read_text())
    flags = ["--hosts=eu=gpu1", f"--ssh-config={site.config}", f"--host-python={sys.executable}", "--down-gbit=0.003"]
    process = site.start("plan", "--json", *flags, "--", "python", "train.py", stdout=subprocess.PIPE)
    answer = json.loads(process.communicate(timeout=WAIT_SECONDS)[0])["answer"]
    [worker] = answer["workers"]
    assert (worker["name"], worker["down_gbit"], answer["budget"]) == ("eu-gpu1", 0.003, 3000)
    assert worker["up_gbit"] not in (0, 2, 10)
    assert site.clients() == {}
    host.wait_until_idle()
    assert list((host.home / ".cache/isles/runs").iterdir()) == []
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]
