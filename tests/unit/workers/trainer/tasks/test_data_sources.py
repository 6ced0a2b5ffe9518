"""How several and streamed sources pass through flags, settings files and the run record."""

import json

import pytest
from click.testing import CliRunner

from isles.ops.cli import data as data_command
from isles.ops.cli.options import load_config, setting_options, settings_command
from isles.ops.monitor.data_sources import data_sources
from isles.ops.monitor.view import LearnerView, Point, SourceView
from isles.proto.config.credentials import redact, redact_sources
from isles.proto.errors import ConfigError
from isles.proto.observability.data_metrics import source_metrics
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.sharing import adopt
from isles.workers.trainer.training.run_plan import check_streaming_budget
from isles.workers.trainer.training.run_task import make_task, shared_task_settings

COMMIT, HUB = "c" * 40, "hf://datasets/owner/code"
RECORD = {"data": f"\n{HUB}", "data_revision": f"\n{COMMIT}", "streaming": True, "data_version": 2}
SIGNED = "https://host.invalid/a.jsonl?X-Amz-Signature=5ecre7"


def config_of(*flags, file=None):
    def load(stated):
        return load_config(["run", "task"], file=file, stated=stated)

    options = [*setting_options("task", "", own="up"), *setting_options("run", "", own="up")]
    return settings_command("up", "", options, load, example="").main(list(flags), standalone_mode=False)


@pytest.fixture
def sources(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    for name in "ab":
        (tmp_path / f"{name}.txt").write_text(f"{name} line\n" * 500)
    return [str(tmp_path / f"{name}.txt") for name in "ab"]


def test_repeated_flags_and_arrays_mean_the_same(tmp_path):
    (file := tmp_path / "run.toml").write_text('[task]\ndata = ["a", "b c"]\ndata_weights = [0.8, 0.2]\n')
    flags = config_of("--data=a", "--data", "b c", "--data-weights=0.8,0.2").sections["task"]
    assert flags == config_of(file=file).sections["task"]
    assert ([one.data for one in flags.per_source()], flags.weights()) == (["a", "b c"], [0.8, 0.2])


@pytest.mark.parametrize(
    ("flags", "data", "revision"),
    [
        ("--task=mine:build --data=a --data=b --data-revision=x --data-revision=y", "b", "y"),
        ("--task=mine:build --data=a\nb --data-revision=x", "a\nb", "x"),
        ("--data=a --data=a", "a", ""),
        ("--data=a --data-revision=x --data-revision=y", "a", "y"),
        ("--data=a --data=b --data=a --data-revision=x", "a\nb", "x"),
        ("--data=a --data=b --data=a --data-revision=x --data-revision= --data-revision=y", "a\nb", "y\n"),
        ("--data=a --data=a --data-weights=1,2", "a\na", ""),
    ],
)
def test_a_repeated_flag_overrides_where_it_cannot_mean_a_mixture(flags, data, revision):
    task = config_of(*flags.split(" ")).sections["task"]
    assert (task.data, task.data_revision) == (data, revision)


@pytest.mark.parametrize(("first", "is_warned"), [("a", True), ("b", False)])
def test_a_source_that_a_custom_task_does_not_get_is_reported(capsys, first, is_warned):
    config_of("--task=mine:build", f"--data={first}", "--data=b")
    assert ("only the last value of the flag --data: b" in capsys.readouterr().err) == is_warned


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--data=a --data=b --layout=TEXT --text-column=x", [("text", "x"), ("text", "x")]),
        ("--data=a --layout=auto --text-column= --data=b --layout=text --text-column=y", [("auto", ""), ("text", "y")]),
        ("--data=a --layout=tokens --layout=text --text-column=x --text-column=y", [("text", "y")]),
        ("--data=a --data=b --data=a --text-column=x --text-column=y --text-column=z", [("auto", "z"), ("auto", "y")]),
    ],
)
def test_layout_and_column_flags_repeat_for_each_source(flags, expected):
    task = config_of(*flags.split(" ")).sections["task"]
    assert [(source.layout, source.text_column) for source in task.per_source()] == expected


def test_a_signed_url_reaches_children_only_through_the_environment():
    config = config_of("--data=s3://bucket/a", f"--data={SIGNED}")
    assert 'data = "s3://bucket/a\\nhttps://host.invalid/a.jsonl?***"' in config.to_toml()
    assert config.secret_variables() == {"ISLES_TASK__DATA": f"s3://bucket/a\n{SIGNED}"}
    assert config_of("--data=s3://bucket/a@b", "--data=what?.txt").secret_variables() == {}


@pytest.mark.parametrize("url", [SIGNED, "https://me:5ecre7@host.invalid/a", "gs://bucket/a?key=5ecre7"])
def test_messages_lose_signatures(url):
    assert "5ecre7" not in redact(f"task.data = '{url}' is wrong") + redact_sources(f"{url}\n{url}")


def test_streaming_needs_a_budget_in_tokens():
    check_streaming_budget(config_of("--streaming", "--tokens=200B"))
    for flags in ((), ("--epochs=1",)):
        with pytest.raises(ConfigError, match="Pass the budget as --tokens"):
            check_streaming_budget(config_of("--streaming", *flags))


@pytest.mark.parametrize("own", ["s3://mine", "s3://mine\nowner/code", f"s3://mine\n{HUB}"])
def test_a_worker_names_all_sources_or_those_that_are_not_on_the_hub(own):
    adopted = adopt(RECORD, {"data": own})
    assert (adopted["data"], adopted["data_revision"]) == (f"s3://mine\n{HUB}", f"\n{COMMIT}")


def test_a_worker_takes_only_hub_names_from_the_run():
    for source in ("s3://theirs", "/data", SIGNED):
        assert "data" not in adopt({**RECORD, "data": f"{source}\n{HUB}", "data_revision": f"{COMMIT}\n{COMMIT}"}, {})
    both = {**RECORD, "data": f"{HUB}2\n{HUB}", "data_revision": f"{COMMIT}\n{COMMIT}"}
    assert adopt(both, {})["data"] == both["data"]
    with pytest.raises(ConfigError, match="mixes 2 data sources, but --data names 3"):
        adopt(RECORD, {"data": "a\nb\nc"})


def record_of(settings):
    task = load_task("gpt", {"layers": 1, "width": 8, "heads": 1, **settings})
    shared = {"task_settings": shared_task_settings(task), "corpus_digest": task.corpus_digest}
    run = NewRun("run", SyncSettings(), Budget(tokens=10), task="gpt", **shared)
    return run.record(run.manifest(describe(task.build_model(0))))


def test_a_run_that_neither_streams_nor_mixes_records_no_such_settings(sources):
    assert (
        record_of({"data": sources[0]}).task_settings.keys().isdisjoint({"streaming", "data_weights", "data_revision"})
    )


def test_a_new_run_has_data_version_13_and_a_stored_run_keeps_its_own(sources):
    own = {"data": sources[0]}
    records = [
        record_of(own),
        *(record_of(own | {"data_version": version}) for version in (12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2)),
    ]
    assert [make_task(record, "gpt", own).settings["data_version"] for record in records] == [*range(13, 1, -1)]


def test_a_joining_worker_needs_the_same_listing(sources):
    own = {"data": "\n".join(sources)}
    record = record_of({**own, "streaming": True, "data_weights": "1,2"})
    assert "a.txt" not in record.model_dump_json()
    assert make_task(record, "gpt", own).data.mixture.weights == [1 / 3, 2 / 3]
    with pytest.raises(ConfigError, match="never taken from a run"):
        make_task(record, "gpt", {})
    with open(sources[1], "a") as file:
        file.write("more\n")
    with pytest.raises(ConfigError, match="Files were added, removed or changed"):
        make_task(record, "gpt", own)


@pytest.mark.parametrize("flags", [(), ("--streaming",)])
def test_isles_data_shows_every_source(sources, flags):
    result = CliRunner().invoke(data_command.build("data"), [*sources, "--data-weights=3,1", "--json", *flags])
    report = json.loads(result.stdout)
    num_pieces = 2 if flags else 1  # the streamed sample has two pieces of each file
    assert [one["text"][:6] for one in report["examples"]] == ["a line", "b line"] * num_pieces
    assert (report["num_tokens"] is None) == bool(flags)


def test_status_weights_the_shares_by_each_learners_tokens():
    learners = [
        LearnerView("x", "us", "training", tokens=300, metrics=source_metrics(["web", "code"], [1, 0])),
        LearnerView("y", "us", "left", tokens=100, metrics=source_metrics(["copy", "code"], [0, 1], [1, 3])),
    ]
    assert [(one.share, one.passes) for one in data_sources(learners, {})] == [(0.75, 1), (0.25, 3)]
    assert data_sources([], {"data_share/1 web": (Point(0, 0, 1.0),)}) == (SourceView("web", 1.0),)
    assert data_sources([LearnerView("x", "us", "training", metrics={"other": 1.0})], {}) == ()
