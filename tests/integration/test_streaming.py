"""Streamed mixtures from a real S3 server and a mock of the Hub, through the command line."""

import io
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from itertools import islice

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import transformers

from isles.proto.errors import UsageError
from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.data.formats.readers import BLOCK_SIZE
from isles.workers.trainer.data.settings import DataSettings
from support.architectures import byte_tokenizer
from support.data_server import COMMIT, DATASET, DataServer
from support.ports import free_address
from support.servers import FaultyS3
from support.wait import WAIT_SECONDS, time_limit, until

pytestmark = pytest.mark.timeout(900)

WEB_FILES, WEB_ROWS, CODE_FILES, CODE_ROWS = 8, 40_000, 4, 150
COUNTING_WORKER = """
import sys
from isles.ops.cli.main import main
from isles.workers.learner.comm import thread
from isles.workers.trainer.training.step import InnerStep

thread.LOST_SECONDS = 300  # a worker that takes its broker for lost repeats documents
record, train_on = open(sys.argv.pop(1), "a", buffering=1), InnerStep.train_on

def counting(self, batches, *rest):
    record.write("".join(bytes(row[:8].tolist()).decode() + "\\n" for part in batches for row in part["input_ids"]))
    return train_on(self, batches, *rest)

InnerStep.train_on = counting
sys.exit(main())
"""


def rows(source, number, count):
    return [{"prompt": f"{source}{number * count + row:07}", "completion": "abc"} for row in range(count)]


few_rows = pytest.mark.parametrize("web", [1000], indirect=True, ids=["few rows"])
"""For a test that counts neither bytes nor repeats. Each process converts a sample that grows with the corpus."""


@pytest.fixture
def web(s3, request):
    """The URL of JSONL files in S3."""
    url = s3.url().partition("?")[0]
    for number in range(WEB_FILES):
        text = "".join(json.dumps(row) + "\n" for row in rows("w", number, getattr(request, "param", WEB_ROWS)))
        s3.client(url).put(f"part {number}.jsonl", text.encode())
    return url


@pytest.fixture
def hub(tmp_path, monkeypatch, new_fork_server):
    (tmp_path / "served/data").mkdir(parents=True)
    for number in range(CODE_FILES):
        pq.write_table(pa.Table.from_pylist(rows("c", number, CODE_ROWS)), file := io.BytesIO(), row_group_size=5)
        (tmp_path / f"served/data/train-{number:05}-of-{CODE_FILES:05}.parquet").write_bytes(file.getvalue())
    with DataServer(tmp_path / "served", page_size=2) as server:
        for name, value in server.hub_variables(tmp_path / "hf").items():
            monkeypatch.setenv(name, value)
        new_fork_server()
        yield server


@pytest.mark.long
@few_rows
def test_s3_sources_are_folders_globs_or_objects_and_must_not_change(s3, web, monkeypatch):
    def stream(url):
        return load_text(DataSettings(data=url, streaming=True), None, 64)

    s3.client(f"{web}-other").put("a.jsonl", b'{"text": "not in the folder"}')
    urls = (web, f"{web}/", f"{web}/part [01].*", f"{web}/part 3.jsonl")
    assert [stream(url).counts["num_files"] for url in urls] == [WEB_FILES, WEB_FILES, 2, 1]
    data = stream(urls[-1])
    s3.client(web).put("part 3.jsonl", bytes(s3.client(web).get("part 4.jsonl").bytes()))
    with pytest.raises(UsageError, match="was changed or removed"):
        next(data.mixture.sources[0].blocks(0, 0, 1))
    assert stream(urls[-1]).digest != data.digest
    with pytest.raises(UsageError, match="does not exist"):
        stream(f"{web}/nothing")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(UsageError, match=r"403.*AWS_SECRET_ACCESS_KEY") as caught:
        stream(web)
    assert s3.key not in str(caught.value)


@pytest.mark.long
def test_one_reader_fetches_its_sample_its_documents_and_a_few_parts_ahead(s3, web, monkeypatch):
    batch_size, num_batches = 1000, 20
    row_bytes = len(json.dumps(rows("w", 0, 1)[0])) + 1
    corpus_bytes = WEB_FILES * WEB_ROWS * row_bytes
    # A start reads the first block of each file, and less than three times the 2 % that its sample holds.
    start_bytes = WEB_FILES * BLOCK_SIZE + 3 * 0.02 * corpus_bytes
    trained_bytes = batch_size * num_batches * row_bytes
    ahead_bytes = 8 / 256 * corpus_bytes  # a reader holds 4 of the 256 parts, and their successors

    def has_batch():
        """Lease the shards that the stream asks for, as a broker would, and load them."""
        stream.collect()
        held = {shard: cursor for shard, cursor in stream.cursors.items() if shard not in stream.finished_shards()}
        [group] = stream.wanted(batch_size)
        stream.replace(held | dict.fromkeys(islice(free_shards, group.num_wanted - len(held)), 0))
        stream.prefetch(batch_size)
        return not stream.shortages(batch_size)

    with FaultyS3(s3) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
        data = load_text(DataSettings(data=web, streaming=True), None, 64)
        assert 0 < sum(proxy.sizes) < start_bytes
        proxy.sizes.clear()
        with closing(data.mixture.batches(batch_size, list, 1, {})) as stream:
            free_shards, documents = iter(range(stream.num_shards)), set()
            for _ in range(num_batches):
                until(has_batch, "a batch")
                documents.update(stream.draw())
    assert len(documents) == batch_size * num_batches
    # A part also holds validation records, and two probes of 1 KiB find its first and last line.
    assert trained_bytes < sum(proxy.sizes) < 1.1 * (trained_bytes + ahead_bytes)


@pytest.mark.soak
@pytest.mark.parametrize("outage_seconds", [2, 60])
def test_three_workers_stream_a_mixture_through_a_kill_a_joiner_and_server_errors(
    s3,
    web,
    hub,
    small_run,
    tmp_path,
    record_property,
    outage_seconds,
):
    port, started = free_address().control_port, {}
    address = f"--broker=127.0.0.1:{port}"
    (script := tmp_path / "counting_worker.py").write_text(COUNTING_WORKER)

    def start(name, *arguments):
        counting = script, tmp_path / f"{name}.seen"
        program = counting if arguments[0] == "worker" else ("-m", "isles.ops.cli.main")
        command = [sys.executable, *program, *arguments]
        with (tmp_path / f"{name}.log").open("w") as log:
            variables = os.environ | {"AWS_ENDPOINT_URL": proxy.endpoint, "OMP_NUM_THREADS": "1"}
            started[name] = subprocess.Popen(command, stdout=log, stderr=log, env=variables, cwd=tmp_path)
        stack.callback(started[name].wait)
        stack.callback(started[name].kill)

    def start_worker(name, *arguments):
        start(name, "worker", address, f"--id={name}", f"--data={web}", "--step-seconds=0.03", *arguments)

    def seen(name):
        path = tmp_path / f"{name}.seen"
        return path.read_text().split() if path.exists() else []

    def has_contributed(name, since):
        elapsed, [learners] = time.monotonic() - since, small_run.ask("status", address)["regions"].values()
        ages = [learner["last_contribution_seconds"] for learner in learners if learner["learner"] == name]
        return ages[0] is not None and ages[0] < elapsed

    def log_ends():
        return "\n".join(f"{name}: {(tmp_path / f'{name}.log').read_text()[-1500:]}" for name in started)

    def wait_until(condition, what):
        until(condition, what, started.values(), details=log_ends)

    with FaultyS3(s3) as proxy, ExitStack() as stack:
        start("broker", "broker", f"--store={small_run.store}", f"--port={port}", "--learner-lease-seconds=15")
        start("outer", "outer", address)
        new_run = (
            *small_run.task[:-1],
            "--sync.interval-steps=8",
            "--sync.num-fragments=2",
            "--streaming",
            "--tokens=1B",
        )
        for name in "abc":
            start_worker(name, f"--data={DATASET}", "--data-weights=0.8,0.2", *new_run)
        wait_until(lambda: all(len(seen(name)) > 100 for name in "abc"), "the first documents")
        submitted = Counter(seen("c"))
        for _ in range(3):  # with two fragments, one of three contributions was taken after those steps
            wait_until(partial(has_contributed, "c", time.monotonic()), "a contribution of c")
        started.pop("c").kill()
        proxy.is_failing, hub.fault, is_over = True, lambda _: 503, time_limit(outage_seconds)
        start_worker("d")  # takes the Hub dataset from the run
        wait_until(lambda: is_over() and proxy.num_failed and hub.num_failed, "the outage")
        during = small_run.ask("status", address)
        proxy.is_failing, hub.fault, before = False, lambda _: None, {name: len(seen(name)) for name in "abd"}
        wait_until(lambda: all(len(seen(name)) > before[name] + 400 for name in "abd"), "training after the outage")
        wait_until(lambda: max(Counter(key for name in "abd" for key in seen(name)).values()) > 1, "the second pass")
        for name in "abd":
            started[name].send_signal(signal.SIGTERM)
        assert [started[name].wait(WAIT_SECONDS) for name in "abd"] == [0, 0, 0]
        status = small_run.ask("status", address)
    survivors, killed = Counter(key for name in "abd" for key in seen(name)), Counter(seen("c"))
    web_counts, code_counts = ({key: n for key, n in survivors.items() if key[0] == source} for source in "wc")
    share = sum(code_counts.values()) / survivors.total()
    record_property("counts", (survivors.total(), share, len(killed.keys() & web_counts.keys())))
    assert not [event for event in during["events"] if event["event"] == "learner.stalled"]
    assert set(web_counts.values()) == {1}
    assert submitted.keys().isdisjoint(web_counts)  # only the killed worker's last documents may repeat
    copy = load_text(DataSettings(data=str(hub.folder), streaming=True), None, 64)
    held_out = {bytes(ids[:8].tolist()).decode() for ids, _ in copy.validation}
    code = {row["prompt"] for row in rows("c", 0, CODE_FILES * CODE_ROWS)}
    assert code & (survivors.keys() | killed.keys()) == code - held_out
    at_least, at_most = ([survivors[key] + own[key] for key in code - held_out] for own in (submitted, killed))
    assert max(at_least) - min(at_most) <= 1  # of the passes that counted for each document
    assert share < 0.21  # lower while the killed worker holds the last shards of a pass
    assert [source["name"] for source in status["sources"]] == [web.rpartition("/")[2], "code"]
    assert status["sources"][1]["share"] == pytest.approx(share, abs=0.05)
    logs = "".join(path.read_text() for path in tmp_path.glob("*.log"))
    assert s3.secret not in logs


@pytest.mark.long
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
@few_rows
def test_up_pre_trains_on_a_mixture_and_keeps_signatures_secret(web, hub, small_run, tmp_path, ranks):
    shape = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.LlamaConfig(vocab_size=272, max_position_embeddings=32, **shape).save_pretrained(tmp_path / "config")
    byte_tokenizer().save_pretrained(tmp_path / "config")
    (hub.folder / "notes.txt").write_text("some more text\n" * 5000)
    hub.signature = "X-Amz-Signature=5ecre7"
    signed = f"{hub.endpoint}/files/notes.txt?{hub.signature}"
    flags = ("--data", web, "--data", DATASET, "--data", signed, "--data-weights=0.6,0.2,0.2", "--streaming")
    summary = small_run.finish(
        small_run.start("--model=config", "--from-scratch", "--tokens=20k", "--workers=1", f"--ranks={ranks}", *flags)
    )
    assert summary["status"] == "finished"
    assert summary["val_loss_last"] < 5.6
    shares = [source["share"] for source in small_run.ask("status", small_run.run_dir)["sources"]]
    assert shares == pytest.approx([0.6, 0.2, 0.2], abs=0.03)
    assert COMMIT[:12] in (small_run.run_dir / "model/README.md").read_text()
    stored = [path.read_bytes() for path in small_run.run_dir.rglob("*") if path.is_file()]
    assert not any(b"5ecre7" in content for content in stored)
    assert not any(web.encode() in path.read_bytes() for path in small_run.store.rglob("*") if path.is_file())
    again = small_run.isles("up", small_run.run_dir, "--tokens=30k")
    assert again.returncode == 2
    assert "Pass --data again" in again.stderr
