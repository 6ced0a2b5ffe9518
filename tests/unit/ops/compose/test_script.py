"""A script's command, requirements and working directory under Compose."""

import os

import pytest

from isles.ops.compose import mirror as mirror_module
from isles.ops.compose import script
from isles.ops.compose.flags import parse_flags
from isles.ops.compose.mirror import mirror
from isles.proto.errors import ConfigError


def test_only_the_workers_see_the_arguments_and_the_gpu_file_is_no_conflict(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {"ISLES_WORKER__DEVICE": "cuda"})
    flags = parse_flags("--tokens 1M --requirements r.txt -- python train.py --token 'a secret' -- x", {"us": 1})
    shares = {name: flags.share_of(name) for name in ("worker-us", "prepare", "evaluator", "broker", "follower")}
    assert [name for name, share in shares.items() if "secret" in share.model_dump_json()] == ["worker-us"]
    assert shares["worker-us"].script.command == ["python", "train.py", "--token", "a secret", "--", "x"]
    assert [path for _, path in shares["prepare"].inputs] == ["train.py", "r.txt"]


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


def test_the_working_directory_follows_the_input_and_keeps_what_the_script_wrote(tmp_path, monkeypatch):
    monkeypatch.setattr(mirror_module, "ENTRIES_MAX", 2)
    source = tmp_path / "input"
    for name in ("train.py", "old.py", "out/model.pt", "rows/1", "rows/2", "rows/3", ".git/HEAD"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text("first")
    (source / "empty").mkdir()
    work = mirror(source, tmp_path / "work")
    assert {path.name for path in work.iterdir() if path.is_symlink()} == {"rows", ".git"}
    for name in ("out/model.pt", "empty/log"):
        (work / name).write_text("trained")

    (source / "train.py").write_text("edited")
    (source / "old.py").unlink()
    assert mirror(source, tmp_path / "work") == work
    texts = [(work / name).read_text() for name in ("train.py", "out/model.pt", "empty/log", "rows/3")]
    assert texts == ["edited", "trained", "trained", "first"]
    assert ((work / "old.py").exists(), (source / "out/model.pt").read_text()) == (False, "first")
