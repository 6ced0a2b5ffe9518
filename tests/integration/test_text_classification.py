"""Whole runs of a text classifier, and of a custom task that is built from the same parts."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.timeout(600)

CLASSIFY = """
import sys
sys.modules["isles"] = None
from transformers import pipeline
print(*(answer["label"] for answer in pipeline("text-classification", sys.argv[1])(sys.argv[2:])))
"""


@pytest.fixture
def model(tmp_path, monkeypatch):
    from support.text_classifiers import save_classifier

    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    return save_classifier(tmp_path / "bert", initializer_range=0.1)


@pytest.mark.soak
@pytest.mark.parametrize("num_workers", [1, 2])
def test_a_classifier_survives_a_kill_and_its_result_loads_without_isles(
    small_run, model, tmp_path, num_workers, start_together
):
    start_together(num_workers)
    from support.text_classifiers import WORDS, write_table

    flags = (f"--model={model}", f"--data={write_table(tmp_path / 'a.csv')}", "--lora-rank=8", "--lr=0.005")
    process = small_run.start(*flags, f"--workers=us={num_workers}", "--epochs=16", "--step-seconds=0.1")
    victim = f"us-{num_workers - 1}"
    small_run.wait_for(
        process,
        lambda: len(small_run.contributors()) == num_workers and small_run.count("broker", "round.committed"),
        "a round",
    )
    os.kill(small_run.pid(victim), signal.SIGKILL)
    summary = small_run.finish(process)
    assert summary["restarts_by_process"] == {victim: 1}
    assert summary["val_accuracy_last"] == 1.0
    planned = next(event for event in small_run.events("us-0") if event["event"] == "steps.planned")
    assert planned["text"].endswith("at 16 examples each. The warm-up takes 6 of them.")
    command = [sys.executable, "-c", CLASSIFY, small_run.run_dir / "model", *(f"a {word} 7" for word in WORDS.values())]
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    assert result.stdout.split() == list(WORDS), result.stderr


@pytest.mark.soak
def test_a_custom_tasks_folder_is_exported_only_if_the_task_is_named(small_run, model, tmp_path):
    from transformers import pipeline

    shutil.copy(Path(__file__).parents[2] / "examples" / "scoring_task.py", tmp_path)
    (tmp_path / "a.csv").write_text("text,score\n" + "cat,0.5\nred,2\n" * 40)
    task, flags = "--task=scoring_task:Scores", (f"--model={model}", "--data=a.csv", "--lora-rank=4", "--lr=0.01")
    small_run.finish(small_run.start(task, *flags, "--workers=1", "--epochs=4"))
    assert (small_run.run_dir / "model" / "adapter" / "adapter_config.json").is_file()

    export = ("export", small_run.run_dir, "--merge", "--output=merged")
    assert "Pass --task" in small_run.isles(*export).stderr
    result = small_run.isles(*export, task)
    assert result.returncode == 0, result.stderr
    answers = pipeline("text-classification", str(tmp_path / "merged"), function_to_apply="none")(["cat", "red"])
    assert [answer["score"] for answer in answers] == pytest.approx([0.5, 2], abs=0.3)
