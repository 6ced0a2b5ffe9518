"""The dashboard's page in Chromium, for a run with workers on several hosts."""

import subprocess
import sys

import pytest

from support.page import SCRIPT, SCRIPT_FLAGS, open_page
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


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

        fault.write_text("crash")
        up.communicate(timeout=WAIT_SECONDS)
        page.find_failure()
        for name in ("us-gpu1", "eu-gpu2"):
            page.find("#events .bad", f"{name} died")
