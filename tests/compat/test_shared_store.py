"""Runs of releases finish in PostgreSQL and S3, whether they were stored there or move there from a folder."""

import json
import subprocess
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from isles.ops.cli.main import run
from isles.proto.run.migration import RENAMED_SYNC
from support.ports import free_address
from support.releases import (
    ARCHIVES,
    ISLES,
    SHARED_BLOBS,
    SHARED_SCHEMA,
    extract,
    file_bytes,
    train_on_shared_store,
    unpack,
)
from support.replicas import Dump
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def weights(file):
    return {name: values.tobytes() for name, values in load_file(file).items()}


@pytest.mark.soak
def test_a_released_run_finishes_in_postgres_and_s3(postgres, s3, tmp_path, monkeypatch, capsys):
    def isles(*arguments, code=0):
        result = run(arguments)
        printed = capsys.readouterr()
        with Path("printed").open("a") as file:
            file.write(printed.out + printed.err)
        assert result == code, printed
        return printed.out

    def start(*arguments):
        with Path("log").open("a") as log:
            processes.append(subprocess.Popen([*ISLES, *arguments], stderr=log))
        return processes[-1]

    extract((ARCHIVES / "2d94610.tar.xz").read_bytes(), tmp_path)
    monkeypatch.chdir(tmp_path)
    index, blobs, before, processes = postgres.url(), s3.url(), file_bytes("run"), []
    isles("store", "copy", "run", index, "--blobs", blobs)
    assert file_bytes("run") == before
    assert isles("history", index, "--json") == isles("history", "run/store", "--json")
    isles("export", index, "--output=half.safetensors")
    assert weights("half.safetensors") == weights("run/model.safetensors")
    assert "6000 -> 7000" in isles("change", "--store", index, "--tokens=7000")

    address = free_address()
    Path("log").write_text(Path("run/logs/broker.jsonl").read_text())
    try:
        start("broker", f"--index={index}", f"--blobs={blobs}", f"--port={address.control_port}", "--keys=run/keys")
        start("outer", f"--broker={address}", "--key=run/keys/outer.key")
        flags = (
            "--id=us-0 --key=run/keys/us-0.key --checkpoint-dir=run/workers --task.corpus=corpus --step-seconds=0.02"
        )
        assert start("worker", f"--broker={address}", *flags.split()).wait(WAIT_SECONDS) == 0, Path("log").read_text()[
            -3000:
        ]
        status = json.loads(isles("status", f"--broker={address}", "--key=run/keys/operator.key", "--json"))
        assert status["progress"] == 1
        assert status["totals"]["tokens_merged"] >= 7000
        isles("store", "copy", index, "backup")
        isles("check", index)
    finally:
        for process in reversed(processes):
            process.terminate()
            process.wait(WAIT_SECONDS)

    for place, output in ((index, "shared.safetensors"), ("backup", "backup.safetensors")):
        isles("history", place)
        isles("check", place, "--log=log")
        assert isles("replay", place).count("recomputed, bit-equal") == 2
        isles("export", place, f"--output={output}")
    assert weights("shared.safetensors") == weights("backup.safetensors") != weights("half.safetensors")
    isles("store", "copy", "backup", index, "--blobs", blobs, code=2)
    secrets = [secret.encode() for secret in (postgres.password, s3.key, s3.secret)]
    assert [path for path, data in file_bytes(".").items() if any(secret in data for secret in secrets)] == []


def includes(new, old):
    """Return whether JSON output has all of an older one. It may have gained keys."""
    if isinstance(old, dict):
        return all(key in new and includes(new[key], value) for key, value in old.items())
    if isinstance(old, list):
        return len(new) == len(old) and all(map(includes, new, old, strict=True))
    return new == old


def test_a_store_that_a_release_wrote_to_postgres_and_s3_opens_and_finishes(
    postgres, s3, tmp_path, monkeypatch, capsys
):
    def isles(*arguments):
        code, printed = run(arguments), capsys.readouterr()
        assert code == 0, printed
        return printed.out

    unpack("f0f8e32c", tmp_path)
    monkeypatch.chdir(tmp_path)
    objects = Path("shared/objects")
    for path, content in file_bytes(objects).items():
        s3.client(SHARED_BLOBS).put(path.relative_to(objects).as_posix(), content)
    index = Dump(postgres, postgres.url(SHARED_SCHEMA), Path("shared/index.sql").read_text()).restore()

    before = json.loads(Path("shared/history.json").read_text())
    before["settings"] = [{RENAMED_SYNC.get(name, name): one[name] for name in one} for one in before["settings"]]
    assert includes(json.loads(isles("history", index, "--json")), before)
    isles("export", index, "--output=half.safetensors")
    assert weights("half.safetensors") == weights("shared/model.safetensors")

    monkeypatch.setattr("isles.ops.admin.store_adopt.WATCH_SECONDS", 0)
    isles("store", "adopt", index)  # the dump is in another database
    assert train_on_shared_store(index, tmp_path, lambda _, worker: worker.poll() is not None) == 0
    after = json.loads(isles("history", index, "--json"))
    assert includes(after["settings"], before["settings"])
    assert after["automatic"] == before["automatic"]
    for old, new in zip(before["fragments"], after["fragments"], strict=True):
        assert old["versions"][-1]["tokens_total"] < 6000 <= new["versions"][-1]["tokens_total"]
    isles("check", index, "--log=shared/broker.jsonl")
    assert isles("replay", index).count("recomputed, bit-equal") == 2
