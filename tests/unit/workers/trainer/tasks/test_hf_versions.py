"""`--model` refuses libraries that are new enough only for the callbacks."""

from importlib.metadata import version

import pytest

from isles.ops.cli.main import run
from isles.proto.errors import UsageError
from isles.workers.trainer.tasks import hf_versions


@pytest.mark.parametrize("command", ["up", "worker", "evaluate"])
def test_an_old_transformers_is_named_before_anything_is_loaded(command, monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(hf_versions, "version", lambda name: "5.6.2" if name == "transformers" else version(name))
    assert run([command, "--model=./absent", "--data=./absent"]) == 2
    assert "(found 5.6.2). Run `pip install -e '.[hf]'`" in capsys.readouterr().err


@pytest.mark.parametrize("bounds", ["<5.28,>=5.27", ">=5.27,<5.28"])
def test_a_lower_bound_counts_beside_an_upper_one(bounds, monkeypatch):
    monkeypatch.setattr(hf_versions, "requires", lambda _: [f'transformers{bounds}; extra == "hf"'])
    monkeypatch.setattr(hf_versions, "version", lambda _: "5.6.2")
    with pytest.raises(UsageError, match=r"at least transformers 5\.27"):
        hf_versions.check_hf_versions()


@pytest.mark.parametrize("installed", ["5.27", "5.27.0.dev0", "5.100.1", "6.0.0rc1"])
def test_the_bound_and_later_versions_pass(installed, monkeypatch):
    bounds = ['transformers>=5.27; extra == "hf"', 'transformers>=9; extra == "other"']
    monkeypatch.setattr(hf_versions, "requires", lambda _: bounds)
    monkeypatch.setattr(hf_versions, "version", lambda _: installed)
    assert hf_versions.check_hf_versions() is None
