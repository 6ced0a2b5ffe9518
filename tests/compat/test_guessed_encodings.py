"""A run whose release guessed the encoding of each file resumes with the same examples, once they are named."""

import json
import re
import shlex
import subprocess

import pytest

from isles.ops.cli.main import run
from support.releases import ISLES, check_out, count_rounds
from support.wait import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
FILES = {"turkish table.csv": "cp1254", "marked.csv": "utf-16", "unmarked.csv": "utf-16-be", "plain.csv": "utf-8"}


def test_a_run_on_files_of_several_encodings_resumes_with_the_flags_that_the_errors_name(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    (tmp_path / "data").mkdir()
    for name, encoding in FILES.items():
        rows = "".join(f"{number} numaralı sipariş {name}\n" for number in range(100))
        (tmp_path / "data" / name).write_text(f"text\n{rows}", encoding=encoding)
    log = tmp_path / "run" / "logs" / "broker.jsonl"
    flags = ["--data=data", "--workers=us=1", "--tokens=10M", "--task.layers=1", "--task.width=16", "--no-evaluator"]

    def train(*flags, environment=None):
        num_rounds = count_rounds(log) + 2
        with subprocess.Popen([*ISLES, "up", "--run-dir=run", *flags], env=environment) as process:
            try:
                until(lambda: count_rounds(log) >= num_rounds, "two more rounds", [process])
            finally:
                process.terminate()
        return json.loads((tmp_path / "run" / "summary.json").read_text())["tokens_merged"]

    def refusal(*flags):
        assert run(["up", "--run-dir=run", *flags]) == 2
        return capsys.readouterr().err

    tokens = train(*flags, "--step-seconds=0.02", environment=check_out("782301a0", tmp_path / "old"))

    advised = []
    for _ in range(3):
        advised += shlex.split(re.search(r"--encoding ('[^']+'|\S+=[\w-]+)", refusal(*advised))[0])
    assert sorted(advised[1::2]) == ["marked.csv=utf-16", "turkish table.csv=cp1252", "unmarked.csv=utf-16-be"]
    assert "content digest" in refusal(*(word.replace("cp1252", "cp1254") for word in advised))
    assert tokens < train(*advised) < train()
