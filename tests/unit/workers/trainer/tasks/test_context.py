"""Without `--context`, a new run keeps its rows whole, and all its workers get the same examples."""

import json

import pytest

from isles.ops.admin.recorded_config import task_settings
from isles.proto.errors import UsageError
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.data.text import TextBuilder
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.memory_plan import initial_plan
from isles.workers.trainer.training.run_task import make_task, shared_task_settings
from support.text_classifiers import save_classifier

LIMIT = 5000


@pytest.fixture
def model(tiny_model):
    return str(tiny_model(max_position_embeddings=LIMIT))


@pytest.fixture
def rows(tmp_path):
    """Write rows of exactly these numbers of tokens, most of which are in `side`."""

    def write(lengths, name="rows.jsonl", side="completion"):
        records = [{"prompt": f"{number:04}:", "completion": "y"} for number in range(len(lengths))]
        for record, length in zip(records, lengths, strict=True):
            record[side] += "x" * (length - 7)
        (tmp_path / name).write_text("".join(json.dumps(record) + "\n" for record in records))
        return str(tmp_path / name)

    return write


def start(**settings):
    """Return the task of a run's first worker, and the run's record."""
    task = load_task(name := "hf" if "model" in settings else "gpt", settings)
    run = NewRun("main", SyncSettings(), Budget(tokens=9), 1, name, shared_task_settings(task), task.corpus_digest)
    return task, run.record(run.manifest(describe(task.build_model(1))))


def lengths_of(task):
    return sorted(len(ids) for split in (task.data.train, task.data.validation) for ids, _ in split)


@pytest.mark.parametrize("side", ["prompt", "completion"])
@pytest.mark.parametrize(
    ("lengths", "context"),
    [([20, 1024], 1024), ([20, 20, 1025], 2048), ([3000] * 3, 4096), ([20, LIMIT], LIMIT)],
)
def test_rows_stay_whole_for_every_worker(model, rows, monkeypatch, side, lengths, context):
    own = {"model": model, "data": rows(lengths, side=side)}
    task, record = start(**own)
    assert (record.task_settings["context"], task.config.context, lengths_of(task)) == (context, context, lengths)
    assert "--context" not in " ".join(task.data_warnings)
    monkeypatch.setattr(TextBuilder, "groups", None)  # every attempt is cached
    for other in (make_task(record, "hf", own), make_task(record, "hf", own | {"context": context}), start(**own)[0]):
        assert (lengths_of(other), shared_task_settings(other)) == (lengths, record.task_settings)


@pytest.mark.parametrize(
    ("long", "context"), [([1500], 1024), ([LIMIT + 1] * 2, 1024), ([1500] * 2, 2048), ([1500, 1500, 4500], 2048)]
)
def test_outliers_do_not_enlarge_the_steps(model, rows, long, context):
    task, record = start(model=model, data=rows([20] * 200 + long))
    assert record.task_settings["context"] == context
    assert initial_plan(task, task.build_meta_model(), 0).example_tokens <= context
    assert task.data.counts["num_truncated"] == sum(length > context for length in long)


@pytest.mark.parametrize("side", ["prompt", "completion"])
def test_rows_beyond_the_model_are_refused_unless_the_cut_is_given_or_stored(model, rows, side):
    own = {"model": model, "data": rows([20] * 97 + [LIMIT + 9] * 2, side=side)}
    with pytest.raises(UsageError, match=f"2 of 99 rows .* 5,000 tokens.* --context {LIMIT} "):
        start(**own)
    for accepted, context in (({"context": LIMIT}, LIMIT), ({"data_version": 10}, 1024)):
        task, record = start(**own, **accepted)
        assert record.task_settings["context"] == context
        assert lengths_of(make_task(record, "hf", own)) == lengths_of(task)
        assert lengths_of(task)[-1] == (context if side == "completion" else 20)


def test_a_small_source_stays_whole_and_packed_text_keeps_its_window(model, rows, tmp_path):
    (text := tmp_path / "book.txt").write_text("".join(f"Line {number}.\n" for number in range(900)))
    own = {"model": model, "data": "\n".join([str(text), rows([20] * 300), rows([3000] * 2, "long.jsonl")])}
    task, record = start(**own)
    for worker in (task, make_task(record, "hf", own)):
        assert sorted(set(lengths_of(worker)))[-2:] == [1024, 3000]
    assert "task.context" not in task_settings(record, {})  # a rescue's command would pack text at that length


def test_a_stream_is_measured_beyond_the_few_rows_that_it_holds_out(model, rows):
    own = {"model": model, "data": rows([20, 20, 1500] * 10), "streaming": True}
    task, record = start(**own)
    assert record.task_settings["context"] == 2048
    for worker in (task, make_task(record, "hf", own)):
        [source] = worker.data.mixture.sources
        blocks = (block for shard in range(source.num_shards) for block in source.blocks(shard, 0, 1))
        assert {len(example) // 4 for block in blocks for example in block.examples} == {20, 1500}


def test_each_private_site_keeps_its_own_rows_whole(model, rows):
    _, record = start(model=model, data=rows([20, 30]), private_data=True)
    other = start(model=model, data=rows([3000, 3000]), private_data=True)[1]
    assert record.task_settings == other.task_settings  # which tell nothing about the rows

    def site(lengths, **own):
        return lengths_of(make_task(record, "hf", {"model": model, "data": rows(lengths, "site.jsonl"), **own}))

    assert site([20, 3000]) == [20, 3000]
    assert site([20] * 100 + [3000])[-1] == 1024
    with pytest.raises(UsageError, match=f"--context {LIMIT} "):
        site([20, LIMIT + 1])
    assert site([20, LIMIT + 1], context=LIMIT) == [20, LIMIT]


@pytest.mark.parametrize("streaming", [False, True])
def test_the_built_in_gpt_grows_with_its_rows(rows, streaming):
    own = {"data": rows([20, 200] * 10), "streaming": streaming, "layers": 1, "width": 8}
    task, record = start(**own)
    assert record.task_settings["context"] == 256
    for worker in (task, make_task(record, "gpt", own)):
        assert not worker.data.counts["num_truncated"]
        assert worker.loss(worker.build_model(1), worker.largest_batch(1)).isfinite()
    for cut in ({"context": 64}, {"data_version": 10}):
        assert start(**own, **cut)[1].task_settings["context"] == 64


def test_private_rows_that_exceed_the_built_in_gpt_need_a_context(rows):
    with pytest.raises(UsageError, match="--context 64 "):
        start(data=rows([20, 200]), private_data=True)
    assert lengths_of(start(data=rows([20, 200]), private_data=True, context=256)[0]) == [20, 200]


def test_a_later_site_of_the_built_in_gpt_is_refused_unless_the_cut_is_given_or_stored(rows):
    first, own = {"data": rows([20, 30]), "private_data": True}, {"data": rows([20, 200], "site.jsonl")}
    _, record = start(**first)
    with pytest.raises(UsageError, match="--context 64 "):
        lengths_of(make_task(record, "gpt", own))
    assert lengths_of(make_task(record, "gpt", own | {"context": 64})) == [20, 65]
    assert shared_task_settings(make_task(record, "gpt", first)) == record.task_settings
    assert "task.context" not in task_settings(record, {})  # a rescue's command would accept the cut
    for accepted in ({"context": 64}, {"data_version": 10}):
        assert lengths_of(make_task(start(**first, **accepted)[1], "gpt", own)) == [20, 65]


def test_a_classifier_reads_long_texts_whole(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    base, path = save_classifier(tmp_path / "base", max_position_embeddings=898), tmp_path / "a.csv"
    for size, context in ((100, 512), (800, 896)):
        path.write_text("text,label\n" + "".join(f"{'a' * size} {number},{number % 2}\n" for number in range(10)))
        task, record = start(model=base, data=str(path))
        assert (record.task_settings["context"], task.data.counts["num_truncated"]) == (context, 0)
