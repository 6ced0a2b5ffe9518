"""A script's command and variables under Compose."""

import os

import pytest

from isles.ops.compose import script
from isles.ops.compose.env import forwarded_values, unused_variables
from isles.ops.compose.flags import parse_flags
from isles.proto.errors import ConfigError


def test_only_the_workers_see_the_arguments_and_the_gpu_file_is_no_conflict(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {"ISLES_WORKER__DEVICE": "cuda"})
    flags = parse_flags("--tokens 1M --requirements r.txt -- python train.py --token 'a secret' -- x", {"us": 1})
    shares = {name: flags.share_of(name) for name in ("worker-us", "prepare", "evaluator", "broker", "follower")}
    assert [name for name, share in shares.items() if "secret" in share.model_dump_json()] == ["worker-us"]
    assert shares["worker-us"].script.command == ["python", "train.py", "--token", "a secret", "--", "x"]
    assert [path for _, path in shares["prepare"].inputs] == ["train.py", "r.txt"]


def test_only_the_workers_get_the_forwarded_variables_and_the_others_are_named(tmp_path):
    (tmp_path / ".env").write_text("A_KEY='a $ecret #1'\r\nexport SEED=3 # mine\nWANDB_MODE=off\nCOMPOSE_FILE=a\n")
    flags = parse_flags("--forward-env A_KEY,SEED -- python train.py", {"us": 1, "eu": 1})
    flags.script.variables = forwarded_values(tmp_path, flags.forwarded)
    assert flags.script.variables == {"A_KEY": "a $ecret #1", "SEED": "3"}
    services = ("worker-us", "worker-eu", "prepare", "evaluator", "broker", "relay-us", "follower", "outer")
    assert [name for name in services if "ecret" in flags.share_of(name).model_dump_json()] == list(services[:2])
    assert list(unused_variables(tmp_path, flags.forwarded)) == ["WANDB_MODE"]


@pytest.mark.parametrize(("line", "error"), [("OTHER=1", "does not set"), ("A_KEY=a$ecret", "single quotes")])
def test_a_variable_that_is_missing_or_ambiguous_is_refused_without_its_value(tmp_path, line, error):
    (tmp_path / ".env").write_text(line)
    with pytest.raises(ConfigError, match=f"^(?!.*ecret).*A_KEY.*{error}"):
        forwarded_values(tmp_path, ["A_KEY"])


def test_a_script_is_told_how_to_keep_its_data_private():
    with pytest.raises(ConfigError, match=r"--private-data does not reach a script\. Pass `private_data=True`"):
        parse_flags("--private-data -- python train.py", {"us": 1})


@pytest.mark.parametrize(("rank", "gpu"), [(0, "4"), (1, "6"), (2, "4")])
def test_a_script_sees_one_gpu_and_its_share_of_the_cores(monkeypatch, rank, gpu):
    given = {"LOCAL_RANK": str(rank), "CUDA_VISIBLE_DEVICES": "4,6", "ISLES_WORKER__THREADS": "3"}
    monkeypatch.setattr(os, "environ", given)
    seen = {}
    monkeypatch.setattr(os, "execvpe", lambda _program, _words, variables: seen.update(variables))
    script.execute(["python"])
    assert (seen["CUDA_VISIBLE_DEVICES"], seen["OMP_NUM_THREADS"], "LOCAL_RANK" in seen) == (gpu, "3", False)
