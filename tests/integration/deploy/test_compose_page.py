"""The dashboard's page in Chromium, with the Compose services as local processes."""

import re

import pytest

from support.compose import LocalProject
from support.page import SCRIPT, SCRIPT_FLAGS, open_page

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]


@pytest.fixture
def project(start, deploy, tmp_path):
    project = LocalProject(start, tmp_path, deploy.parent)
    yield project
    project.down()


def test_the_logged_link_shows_the_start_the_training_and_the_failure_of_a_script(project, tmp_path):
    (fault := tmp_path / "fault").write_text("load")
    (project.folder / "train.py").write_text(SCRIPT)
    flags = f"{' '.join(SCRIPT_FLAGS)} -- python train.py '{fault}'"
    (project.folder / ".env").write_text(f'EU=0\nFLAGS="{flags}"\n')
    assert project.up("worker-us", "dashboard") is None
    project.running["dashboard"].expect("dashboard.started")
    [started] = project.events("dashboard", "dashboard.started")
    link = re.sub(r":7780/", f":{project.port('dashboard')}/", started["url"])  # as Docker would forward it
    with open_page() as page:
        page.open(link)
        page.find("#verdict", "Waiting to start")
        fault.write_text("")
        page.find('[data-learner="worker-us-1"]', "training")
        page.find("#loss", "2.500")
        page.find_calm_start()

        fault.write_text("crash in a step")  # before a script joins, its errors might quote private data
        page.find_failure()
        page.open(link)
        page.find_failure()
