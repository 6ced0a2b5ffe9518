"""`isles up` shows the batch size that a worker on a GPU suggests."""

import subprocess

from support.releases import ISLES

FLAGS = "--workers=1 --no-evaluator --tokens=64000 --task.layers=1 --task.width=8 --task.heads=1 --context=8 --tf32"


def test_a_long_run_of_small_steps_is_told_a_larger_batch_size(tmp_path, chat_file):
    (tmp_path / "corpus").mkdir()
    chat_file(range(200), "corpus/chats.txt")
    command = [*ISLES, "up", "run", "--task.corpus=corpus", *FLAGS.split()]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as up:
        advice = next((line for line in up.stdout if "unused" in line), "")
        up.terminate()
        up.communicate()
    assert "--batch-size 16 should be faster, and leaves each worker 500 of its 2,000 steps" in advice
