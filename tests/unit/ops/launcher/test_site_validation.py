"""Which validation data the sites of `isles up` get."""

import pytest

from isles.ops.launcher.prepare import prepare
from isles.ops.launcher.run_config import check_worker_overrides, worker_flags
from isles.ops.launcher.site_validation import with_site_validation
from isles.ops.run_dir import RunFolder
from isles.ops.settings import section_models
from isles.proto.config.loader import from_assignment, resolve
from isles.proto.errors import ConfigError, UsageError

OWN = {"eu-0.data": "/eu"}


def configure(*assignments):
    shared = ("up.workers=us=1,eu=2", "task.private_data=true", "task.data=us.txt", "task.eval_data=checks.txt")
    values = dict(text.split("=", 1) for text in (*shared, *assignments))
    return resolve(section_models(), flags=[from_assignment(f"{key}={value}") for key, value in values.items()])


def started(tmp_path, config):
    folder = RunFolder(tmp_path)
    folder.config.write_text(config.to_toml())
    return folder


def test_only_a_site_with_its_own_data_does_not_inherit_the_operators_file():
    settings = with_site_validation(configure(), {}, OWN, None)
    assert worker_flags(settings, "eu-0") == ["--data", "/eu", "--eval-data", ""]
    assert worker_flags(settings, "eu-1") == worker_flags(settings, "us-0") == []


@pytest.mark.parametrize("change", ["task.private_data=false", "task.eval_data="])
def test_nothing_is_added_without_sites_or_without_a_file_even_after_a_failed_start(change):
    failed = with_site_validation(configure(), {}, OWN, None)
    assert with_site_validation(configure(change), failed, {}, None) == OWN


def test_a_site_gets_its_own_file_from_any_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.txt").touch()
    given = check_worker_overrides(configure(), {**OWN, "eu-0.eval_data": "own.txt"})
    assert with_site_validation(configure(), {}, given, None) == {**OWN, "eu-0.eval_data": str(tmp_path / "own.txt")}


def test_the_workers_of_a_site_must_validate_alike():
    with pytest.raises(ConfigError, match="eu-0 and eu-1 are one site"):
        with_site_validation(configure(), {}, {**OWN, "eu-1.data": "/eu", "eu-1.eval_data": "/own"}, None)


def test_a_released_run_keeps_its_examples_and_validation_rows_and_warns(tmp_path, capsys):
    given = {"eu-1.data": "/eu", "us-0.data": "/new"}
    settings = with_site_validation(configure(), OWN, given, started(tmp_path, configure()))
    assert settings == {**OWN, **given, "us-0.eval_data": ""}
    assert "the site of eu-0 validates on --eval-data" in capsys.readouterr().err


def test_a_site_keeps_its_held_out_rows_when_the_operator_adds_a_file(tmp_path, capsys):
    settings = with_site_validation(configure(), OWN, {}, started(tmp_path, configure("task.eval_data=")))
    assert settings == {**OWN, "eu-0.eval_data": ""}
    assert with_site_validation(configure(), settings, {}, started(tmp_path, configure())) == settings
    assert not capsys.readouterr().err


def test_each_sites_validation_data_is_checked_before_the_start(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    for name in ("us", "eu", "checks"):
        (tmp_path / f"{name}.txt").write_text(" ".join(f"{name} {number}" for number in range(2000)))
    config = configure("task.context=32", "run.tokens=1000")
    prepare(config, None, with_site_validation(config, {}, {"eu-0.data": "eu.txt"}, None))
    lines = [line for line in capsys.readouterr().err.splitlines() if line.startswith("data:")]
    assert ["--eval-data" in line for line in lines] == [True, False]
    with pytest.raises(UsageError, match=r"missing\.txt"):
        prepare(config, None, {"eu-0.data": "eu.txt", "eu-0.eval_data": "missing.txt"})
