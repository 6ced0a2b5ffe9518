"""`isles compare` shows what differs between runs, and marks the losses that do not compare."""

import json
import os
from pathlib import Path

import pytest

from isles.ops.admin.export import read_description
from isles.ops.cli.main import run
from isles.ops.format import bytes_text, seconds_text
from support.releases import KILLED_RUNS, RUNS, unpack


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def read(*folders, code=0, table=0):
        """Return the lines of one table with its notes, if there is one, and then the warnings."""
        assert run(["compare", *folders]) == code
        output, warnings = capsys.readouterr()
        lines = "".join(output.split("\n\n")[table : table + 1]).splitlines() + warnings.splitlines()
        return [" ".join(line.split()) for line in lines]

    return read


def write(folder, settings=(), **fields):
    summary = {"status": "finished", "progress": 1, "tokens_merged": 900, "wall_seconds": 65, "val_loss_last": 2.5}
    summary |= {"losses": [{"tokens": 450, "value": 2}, {"tokens": 900, "value": 2.5}], "validation_digest": "aa"}
    Path(folder).mkdir(parents=True, exist_ok=True)
    path = Path(folder, "summary.json")
    path.write_text(json.dumps(summary | fields | {"settings": {"run.seed": 1, **dict(settings)}}))
    os.utime(path, (0, len(list(Path().rglob("summary.json")))))


def test_the_results_of_compose_are_listed_with_the_settings_that_differ(compare):
    write("results/runs/run-1", {"task.learning_rate": 0.01}, name="main")
    write("results", {"task.learning_rate": 0.001, "task.note": "[red]\x1b"}, name="lower")
    Path("results/.follower.lock").touch()
    assert compare("results", "results/runs")[1:] == [
        "run-1 finished - 900 2.0000 2.5000 set 1 learning_rate=0.01",
        "note=default",
        "lower finished - 900 2.0000 2.5000 set 1 learning_rate=0.001",
        r"note=[red]\x1b",
    ]


def test_other_examples_an_early_end_and_an_outdated_loss_are_marked(compare):
    write("a", progress=0.5)
    write("b", {"task.lr_scheduler_type": "constant"}, progress=0.5, validation_digest="bb", task="hf")
    write("c", status="interrupted", tokens_merged=950, validation_digest=None)
    lines = compare(".")
    assert lines[1:4] == [
        "a finished at 50.0 % * - 900 2.0000 2.5000 set 1 task=gpt",
        "b finished at 50.0 % - 900 2.0000 2.5000 set 2 task=hf",
        "c interrupted - 950 2.0000 - unknown task=gpt",
    ]
    assert all(text in "".join(lines[4:]) for text in ("do not compare", "may not compare", "--cooldown 10%"))


def test_small_losses_keep_their_digits_and_counts_their_unit(compare):
    write("a", token_unit="steps", val_loss_last=9.2e-6, losses=[{"tokens": 900, "value": 9.2e-6}])
    write("b", token_unit="examples")
    assert compare("a")[0].startswith("run ended workers steps best loss")
    assert compare(".")[1:] == [
        "a finished - 900 steps 9.200e-06 9.200e-06 set 1",
        "b finished - 900 examples 2.0000 2.5000 set 1",
    ]


def test_each_metric_of_a_final_model_has_a_column(compare):
    write("a", val_metrics={"ndcg": {"first": 0, "last": 0.25, "tokens": 900}})
    write("b", val_metrics={"ndcg": {"first": 0, "last": 0.5, "tokens": 450}})
    write("c", val_metrics={"error": {"first": 1, "last": 2e-6, "tokens": 900}})
    header, *rows = compare(".")
    assert "last loss ndcg error validation" in header
    assert [row.partition("2.5000 ")[2] for row in rows] == ["0.2500 - set 1", "- - set 1", "- 2.000e-06 set 1"]


def test_a_scripts_arguments_are_compared_only_where_they_are_known(compare):
    write("a", {"command": "train.py", "command.--lr": "0.1", "optimizer": "SGD", "optimizer.lr": "0.1"}, task="")
    write("b", {"command": "train.py", "optimizer": "SGD", "optimizer.lr": "0.2"}, task="")
    write("private", {"optimizer": "SGD", "optimizer.lr": "0.3"}, task="")
    write("old", task="")
    differing = [line.rpartition("set 1")[2].strip() for line in compare(".")[1:]]
    assert differing == ["--lr=0.1", "optimizer.lr=0.1", "--lr=default", "optimizer.lr=0.2", "optimizer.lr=0.3", ""]


def test_the_length_of_a_scripts_loop_shows_only_as_its_budget(compare):
    for name, steps in {"a": 20, "b": 40}.items():
        write(name, {"run.tokens": steps, "task.script_loop": "steps", "task.script_loop_stop": steps + 1}, task="")
    assert [line.rpartition("set 1")[2].strip() for line in compare(".")[1:]] == ["tokens=20", "tokens=40"]


def test_config_values_are_compared_across_files_and_a_file_where_both_runs_used_it(compare):
    write("a", {"config": "a.yaml", "config.lr": "0.1", "file.a.yaml": "aa", "file.net.py": "11"}, task="")
    write("b", {"config": "b.yaml", "config.lr": "0.2", "file.b.yaml": "bb", "file.net.py": "22"}, task="")
    write("private", {"optimizer": "SGD"}, task="")
    differing = [line.rpartition("set 1")[2].strip() for line in compare(".")[1:]]
    assert differing[3:] == ["config=b.yaml", "config.lr=0.2", "net.py=22", ""]


def test_a_setting_is_compared_under_its_current_name(compare):
    write("old", {"sync.books": "exact", "sync.has_cues": True, "sync.horizon_versions": 64})
    write("new", {"sync.accounting": "exact", "sync.sync_requests": True, "sync.max_staleness": 8})
    differing = [line.partition("set 1 ")[2] for line in compare("old", "new")[1:]]
    assert differing == ["sync.max_staleness=64", "sync.max_staleness=8"]


def test_no_run_is_left_out_silently(compare):
    assert "No summary.json" in compare(".", code=2)[0]
    for folder in ("a/one", "b/one", "b/torn"):
        write(folder)
    Path("b/torn/summary.json").write_text("{")
    assert [line.split()[0] for line in compare("a", "b")] == ["run", "a/one", "b/one", "warning:"]
    assert "no folder c" in compare("a", "c", code=2)[0]


@pytest.mark.parametrize("release", RUNS)
def test_a_released_result_has_the_settings_of_its_model(compare, tmp_path, release):
    unpack(release, tmp_path)
    model = min(tmp_path.glob("*/summary.json")).with_name("model.safetensors")
    summary = json.loads(model.with_name("summary.json").read_text())
    write("new", {"task.learning_rate": 0.5, "sync.codec_up": "int8"}, task=summary["task"])
    text = " ".join(compare("."))
    assert f"learning_rate={read_description(model)['task_settings']['learning_rate']}" in text
    assert ("codec_up" in text) == ("settings" in summary), "only summaries since 0.9.0 have the sync settings"
    assert text.count("left out") == len(KILLED_RUNS.get(release, ())), "a killed run has no summary"
    bills = "\n".join(compare(".", table=1))
    times = "- -"
    if bill := summary.get("bill"):  # since 0.14.0
        worker_seconds = sum(one["worker_seconds"] for one in bill["regions"])
        times = f"{seconds_text(bill['training_seconds'])} {seconds_text(worker_seconds)}"
    assert f"{seconds_text(summary['wall_seconds'])} {times} broker {bytes_text(summary['bytes_down'])}" in bills


@pytest.mark.parametrize(("peak", "total", "cell"), [(2, 2, "2"), (2, 5, "2 (5 in all)"), (0, 5, "5 in all")])
def test_replaced_workers_are_counted_apart(compare, peak, total, cell):
    write("a", num_learners_peak=peak, num_learners=total)
    assert compare("a")[1].startswith(f"a finished {cell} 900")


def test_the_bill_has_the_times_and_what_left_each_region(compare):
    regions = [
        {"region": "eu", "worker_seconds": 90_000, "bytes_up": 2000, "bytes_down": 10_000},
        {"region": "us", "worker_seconds": 1800, "bytes_up": 3000, "bytes_down": 20_000},
    ]
    write("new", bill={"training_seconds": 25, "regions": regions})
    write("resumed", bill={"training_seconds": 5, "regions": regions, "is_partial": True}, bytes_up=7, bytes_down=8)
    assert compare(".", table=1)[1:] == [
        "new 1 min 05 s 25 s 25.5 h broker 30 kB, eu 2 kB, us 3 kB",
        "resumed 1 min 05 s - - broker 8 B, all regions 7 B",
        "A run that began before release 0.14.0 has only its whole time, and its traffic in all.",
    ]


def timed(*values):
    """Return a curve with a validation after each 300 tokens and 10 seconds."""
    return [{"tokens": 300 * at, "value": value, "training_seconds": 10 * at} for at, value in enumerate(values)]


def test_the_time_to_the_worst_best_loss_favours_the_run_that_ended_there(compare):
    write("slow", losses=timed(5, 4, 3.5, 3))
    write("quick", losses=timed(5, 2.9, 3.1, 1))
    write("other-set", losses=timed(9, 9, 9, 8), validation_digest="bb")
    write("untimed", losses=[{"tokens": 900, "value": 7}])
    header, slow, quick, *note = compare(".", table=2)
    assert "time to loss 3.0000" in header
    assert (slow, quick) == ("slow 30 s 3.0000 20 s 100 %", "quick 10 s 2.9000 0.0 s 33.3 %")
    assert note[0].endswith("favour slow:")
    assert note[-1].startswith("- quick got there in mid-run")
    assert compare(".", table=3) == []


@pytest.mark.parametrize(
    ("settings", "losses"), [({"task.lr_scheduler_type": "constant"}, (5, 3, 2, 1)), ({}, (5, 4, 4, 3))]
)
def test_no_run_is_favoured_if_none_had_decay_ahead(compare, settings, losses):
    write("a", losses=timed(5, 4, 3.5, 3))
    write("b", settings, losses=timed(*losses))
    assert compare(".", table=2)[-1].endswith("favour no run.")


@pytest.mark.parametrize(("num_before", "is_late"), [(3, True), (20, False)])
def test_rare_validations_count_against_the_run_that_passed_the_loss_between_them(compare, num_before, is_late):
    for name, last in {"a": 3, "b": 1}.items():
        write(name, losses=timed(*[5] * num_before, last), tokens_merged=300 * num_before)
    text = " ".join(compare(".", table=2))
    assert ("favour a: - b passed that loss between two" in text, "favour no run" in text) == (is_late, not is_late)


def test_a_best_loss_that_the_thinned_curve_lacks_is_timed(compare):
    best = {"loss": 3.0, "round": 5, "tokens": 450, "versions": {}}
    write("a", losses=timed(5, 4, 3.5, 3.6), best=best, best_training_seconds=15)
    write("b", losses=timed(5, 4, 3.2, 1))
    lines = compare(".", table=2)
    assert lines[1:3] == ["a 15 s 3.0000 10 s 50.0 %", "b 30 s 1.0000 20 s 100 %"]
    assert lines[3].endswith("are all too long:")
    assert [line.split()[1:3] for line in lines[4:]] == [["b", "passed"], ["a", "got"]]


def test_a_run_that_never_improved_leaves_no_time_to_compare(compare):
    write("diverged", losses=timed(5, 6, 7, 8))
    write("good", losses=timed(5.1, 4, 3, 2))
    assert compare(".", table=2) == ["There is no time to the same loss: diverged had 5.0000 or less before training."]


def test_only_the_runs_of_one_script_are_timed_together(compare):
    for name, command in {"a": "train.py", "b": "train.py", "c": "other.py"}.items():
        write(name, {"command": command}, losses=timed(5, 4, 3, 2), task="", validation_digest=None)
    assert [line.split()[0] for line in compare(".", table=2)[1:-1]] == ["a", "b"]
    assert compare("a", "c", table=2) == []
