"""A worker declares its data as private, shared or unknown before the run exists."""

from types import SimpleNamespace

import pytest

from isles.ops.settings import section_models
from isles.proto.config.loader import Override, resolve
from isles.proto.observability.declaration import MARK_VARIABLE
from isles.proto.observability.forwarding import HOME_VARIABLE
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.training.worker import _Worker


@pytest.mark.parametrize(
    ("key", "is_home", "is_shared"), [(None, False, True), ("eu.key", True, True), ("eu.key", False, False)]
)
def test_a_site_that_is_early_does_not_count_as_shared(monkeypatch, capfd, key, is_home, is_shared):
    monkeypatch.setenv(MARK_VARIABLE, "mark")
    monkeypatch.delenv(HOME_VARIABLE, raising=False)
    if is_home:
        monkeypatch.setenv(HOME_VARIABLE, "1")
    worker = SimpleNamespace(config=resolve(section_models()), settings=WorkerSettings(key=key))
    _Worker._declare_data(worker, None)
    assert ("mark SHARED" in capfd.readouterr().err) == is_shared


@pytest.mark.parametrize(
    ("setting", "digest", "uses"),
    [
        ("task.data", "ab", ["UNCHECKED", "SHARED"]),
        ("task.corpus", "ab", ["UNCHECKED", "SHARED"]),
        ("task.data", "", ["PRIVATE", "PRIVATE"]),
        (None, "", ["SHARED", "SHARED"]),
    ],
)
def test_a_sites_own_files_are_shared_only_once_they_have_the_runs_digest(monkeypatch, capfd, setting, digest, uses):
    monkeypatch.setenv(MARK_VARIABLE, "mark")
    monkeypatch.delenv(HOME_VARIABLE, raising=False)
    config = resolve(section_models(), flags=[Override(setting, "patients.csv", "the test")] if setting else [])
    worker = SimpleNamespace(config=config, settings=WorkerSettings(key="eu.key"))
    record = SimpleNamespace(has_private_data=False, corpus_digest=digest)
    _Worker._declare_data(worker, record)
    _Worker._declare_data(worker, record, SimpleNamespace(private_data=False))
    assert capfd.readouterr().err.split()[1::2] == uses
