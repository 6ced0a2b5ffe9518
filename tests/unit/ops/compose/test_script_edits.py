"""Edits of a script's project under Compose."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from isles.ops.compose.script_edits import edits_since, journal_of
from isles.ops.compose.share import Script
from isles.workers.learner.comm.file_settings import reported_digest
from isles.workers.tracking.edits import last_edit
from isles.workers.tracking.used_files import file_digest, record_states


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (path := Path("config.yaml")).write_text("rate: 1")
    return path


def test_an_ended_script_gets_one_new_version_for_each_edit(config, tmp_path):
    (journal := journal_of(tmp_path, "store")).parent.mkdir()
    versions = [last_edit(journal)]
    for text in ("rate: 2", "rate: 1"):
        record_states(journal, [(config.name, file_digest(config))])
        versions.append(last_edit(journal))
        config.write_text(text)
        versions.append(last_edit(journal))
    assert versions[0] == versions[1] != versions[2] == versions[3] != versions[4]


@pytest.mark.parametrize(("is_as_reported", "is_new"), [(False, True), (False, False), (True, True)])
def test_a_machine_without_workers_counts_a_file_that_it_has_changed(config, is_as_reported, is_new):
    (last := Path("last.json")).write_text("{}")
    os.utime(last, (0, config.stat().st_ctime + (-1 if is_new else 1)))
    reported = {"file.config.yaml": (reported_digest(config) if is_as_reported else "other",), "file.gone.py": ("a",)}
    edits = edits_since(last, Script(), SimpleNamespace(script_settings=reported, telemetry=None))
    assert edits == (["config.yaml"] if is_new and not is_as_reported else [])
