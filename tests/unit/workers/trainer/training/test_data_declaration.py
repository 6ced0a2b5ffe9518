"""A worker declares its data as private, shared or unknown before the run exists."""

from types import SimpleNamespace

import pytest

from isles.ops.settings import section_models
from isles.proto.config.loader import resolve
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
