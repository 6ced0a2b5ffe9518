"""`make demo` ends with a sample of the model that it has trained."""

import json

import pytest

from isles.ops.cli import main
from isles.ops.launcher.demo import DEMO_VARIABLE, SAMPLE_TOKENS


@pytest.mark.long
def test_the_demo_prints_the_text_of_isles_sample(small_run, monkeypatch, capsys):
    def output(command, *flags):
        assert main.run([command, str(small_run.run_dir), *flags]) == 0
        return capsys.readouterr().out

    def letters(text):
        return "".join(filter(str.isalnum, text))

    summary = small_run.finish(small_run.start("--workers=1", "--tokens=2k", "--no-evaluator"))
    plain = output("up")
    monkeypatch.setenv(DEMO_VARIABLE, "1")
    before, _, sample = output("up").partition("\nA sample of the model:\n")
    assert before == plain
    assert sample.replace("\n", "").isprintable()
    assert letters(sample) == letters(output("sample", f"--num-tokens={SAMPLE_TOKENS}", "--device=cpu"))
    assert json.loads(output("up", "--json")) == summary
