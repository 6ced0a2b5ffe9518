"""How the Compose service `prepare` changes a stored run."""

import os
import shlex
from contextlib import closing
from unittest.mock import Mock

import pytest

from isles.brokers.store.places import parse_place
from isles.brokers.store.store import Store
from isles.ops.admin.reconfigure import read_record, write_record
from isles.ops.cli.main import run
from isles.ops.compose.flags import parse_flags
from isles.ops.compose.prepare import prepare_run
from isles.ops.compose.share import Setting, Share
from isles.proto.errors import ConfigError, StoreLockedError, UsageError
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.training.run_task import make_task
from support.releases import ENDED, RUNS, STOPPED_EARLY, unpack

CORPUS = "--task.corpus corpus"


@pytest.fixture
def store(tmp_path, monkeypatch):
    """The store of a GPT run with a budget of 6,000 tokens, of which Compose has kept no settings."""
    unpack("a192928", tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path / "run" / "store"


@pytest.fixture
def prepare(tmp_path):
    def start(store, text, workers=1):
        share = parse_flags(text, {"us": workers}).share_of("prepare")
        prepare_run(share, store, tmp_path / "last.json", Mock())

    return start


def finish(store):
    write_record(store, read_record(store).model_copy(update={"budget": Budget(tokens=1000)}))


def test_budget_rate_and_sync_settings_change(store, prepare):
    prepare(store, f"{CORPUS} --tokens 9000 --lr 0.001 --sync.codec-up int8")
    record = read_record(store)
    assert (record.budget.tokens, record.learning_rate, record.sync.codec_up) == (9000, 0.001, "int8")
    prepare(store, f"{CORPUS} --tokens 9000 --lr 0.002")  # the rate with which the run began
    assert read_record(store).learning_rate == 0.002


def test_a_start_that_was_kept_under_former_keys_counts_as_repeated(store, prepare, tmp_path):
    flags, last = f"{CORPUS} --sync.max-staleness 9", tmp_path / "last.json"
    prepare(store, flags)
    last.write_text(last.read_text().replace("sync.max_staleness", "sync.horizon_versions"))
    record = read_record(store)
    changed = record.with_sync(record.sync.model_copy(update={"max_staleness": 20}))
    write_record(store, changed)
    prepare(store, flags)
    assert read_record(store).sync.max_staleness == 20


def test_a_share_with_former_keys_sets_the_current_variables(tmp_path):
    Share(settings=[Setting("sync.has_cues", "false", "FLAGS")]).write(tmp_path)
    Share.read(tmp_path).apply(variables := {})
    assert variables == {"ISLES_SYNC__SYNC_REQUESTS": "false"}


def test_a_budget_in_epochs_is_converted_with_the_data(store, prepare):
    budgets = []
    for epochs in (1, 3):
        prepare(store, f"{CORPUS} --epochs {epochs}")
        budgets.append(read_record(store).budget.tokens)
    assert 18_000 < 3 * budgets[0] == budgets[1]
    with pytest.raises(ConfigError, match="only `isles change --tokens 16384` can lower"):
        prepare(store, f"{CORPUS} --epochs 2")


@pytest.mark.parametrize("has_started_before", [True, False])
def test_repeated_values_do_not_undo_isles_change(store, prepare, has_started_before):
    flags = f"{CORPUS} --tokens 6000 --lr 0.002"
    if has_started_before:
        prepare(store, flags)
    changed = read_record(store).with_budget(Budget(tokens=9000)).with_learning_rate(0.001, 1.0)
    write_record(store, changed)
    prepare(store, f"{flags} --seed 1")
    assert read_record(store) == changed
    lowered = changed.with_lower_budget(5000, 4000)
    write_record(store, lowered)
    prepare(store, flags)
    assert read_record(store) == lowered


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"{CORPUS} --tokens 5000", "the flag --tokens: .* can lower"),
        (f"{CORPUS} --tokens 9000 --seed 2", "seed is 1 in this run and 2 here"),
        (f"{CORPUS} --tokens 9000 --lr-scheduler-type linear", "lr_scheduler_type is 'cosine' in this run"),
        ("--task.corpus other --tokens 9000", "corpus"),
    ],
)
def test_a_refused_start_changes_nothing_and_is_refused_again(store, prepare, tmp_path, text, error):
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "lines.txt").write_text("another text\n" * 2000)
    before = read_record(store)
    for _ in range(2):
        with pytest.raises(ConfigError, match=error):
            prepare(store, text)
    assert read_record(store) == before


@pytest.mark.long
@pytest.mark.parametrize(
    "text", ["--model corpus --data corpus --lora-rank 8", "--model corpus --data corpus", "--task.corpus other"]
)
def test_new_settings_beside_a_finished_run_end_with_the_command_for_the_next_run(store, prepare, tmp_path, text):
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "lines.txt").write_text("another text\n" * 2000)
    prepare(store, CORPUS)
    with pytest.raises(ConfigError, match=r"hold an unfinished run, at 33\.1 %,"):
        prepare(store, text)
    finish(store)
    with pytest.raises(ConfigError, match="hold a finished run with other settings") as caught:
        prepare(store, text)
    assert str(caught.value).endswith(": NEXT_RUN=new-name docker compose up --detach")


@pytest.mark.parametrize("change", ["--lr 0.001", "--sync.codec-up int8"])
def test_a_finished_run_changes_only_with_a_larger_budget(store, prepare, change):
    finish(store)
    before = read_record(store)
    with pytest.raises(ConfigError, match=r"no effect unless you raise the budget.*NEXT_RUN"):
        prepare(store, f"{CORPUS} {change}")
    assert read_record(store) == before
    prepare(store, f"{CORPUS} {change} --tokens 9000")


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "name", "flag"),
    [
        ("77651d4e", ENDED, "--tokens 9M"),
        ("77651d4e", ENDED, ""),
        (next(one for one in RUNS if STOPPED_EARLY in RUNS[one]), STOPPED_EARLY, "--early-stopping-patience 0"),
    ],
)
def test_a_run_that_ended_early_takes_a_new_rate_once_it_can_train(prepare, tmp_path, monkeypatch, release, name, flag):
    unpack(release, tmp_path)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="would have no effect"):
        prepare(tmp_path / name / "store", f"{CORPUS} --lr 0.0007")
    if not flag:
        assert run(["rollback", name, "--to=0"]) == 0
    prepare(tmp_path / name / "store", f"{CORPUS} --lr 0.0007 {flag}")
    assert read_record(tmp_path / name / "store").learning_rate == 0.0007


def test_a_missing_input_fails_every_start_that_would_train(store, prepare, tmp_path):
    prepare(store, CORPUS)
    (tmp_path / "corpus").rename(tmp_path / "moved")
    finish(store)
    prepare(store, CORPUS)
    write_record(store, read_record(store).with_budget(Budget(tokens=900_000)))
    for place in (store, tmp_path / "empty"):
        with pytest.raises(UsageError, match=r"^corpus does not exist"):
            prepare(place, CORPUS)


def test_a_running_broker_blocks_only_changes(store, prepare):
    with closing(Store.open(store)):
        prepare(store, f"{CORPUS} --tokens 6000")
        with pytest.raises(StoreLockedError, match="docker compose stop"):
            prepare(store, f"{CORPUS} --tokens 9000")


@pytest.mark.parametrize(
    ("text", "error"), [("--lora-rank 8", "needs --model"), ("--streaming --data s3://a/b", "--tokens")]
)
def test_a_new_run_is_checked(tmp_path, prepare, text, error):
    with pytest.raises(ConfigError, match=error):
        prepare(tmp_path / "store", text)


@pytest.mark.long
def test_a_shared_store_may_be_empty_and_can_change(store, prepare, postgres, s3):
    index = postgres.url("compose")
    prepare(parse_place(index), f"{CORPUS} --tokens 6000")
    assert run(["store", "copy", os.fspath(store), index, "--blobs=s3://runs/compose"]) == 0
    prepare(parse_place(index), f"{CORPUS} --tokens 9000")
    assert read_record(parse_place(index)).budget.tokens == 9000


@pytest.mark.long
@pytest.mark.usefixtures("store", "s3")
def test_a_cluster_without_workers_creates_the_run_and_frees_the_lease(tmp_path, postgres, monkeypatch):
    flags = f"{CORPUS} --context 8 --task.width 8 --task.heads 1 --tokens"
    shares = [parse_flags(f"{flags} {tokens}", {"us": 0}).share_of("prepare") for tokens in (6000, 9000)]
    place = parse_place(index := postgres.url("new"))
    monkeypatch.setenv("ISLES_BROKER__INDEX", index)
    monkeypatch.setenv("ISLES_BROKER__BLOBS", "s3://runs/new")
    for share in shares:  # a broker's lease would prevent the second
        prepare_run(share, place, tmp_path / "last.json", Mock())
    assert read_record(place).budget.tokens == 9000


def test_isles_up_treats_repeated_values_as_compose_does(store, monkeypatch, capsys):
    monkeypatch.setattr("isles.ops.launcher.start.Launch", Mock(return_value=Mock(run=lambda: 0)))
    store.with_name("summary.json").unlink(missing_ok=True)

    def up(*flags):
        assert run(["up", "run", "--port=0", *flags]) == 0
        record = read_record(store)
        return record.budget.tokens, record.learning_rate

    assert up("--tokens=7000", "--lr=0.003") == (7000, 0.003)
    assert run(["change", "run", "--tokens=9000", "--learning-rate=0.001"]) == 0
    assert up() == up("--tokens=7000", "--lr=0.003") == (9000, 0.001)
    assert "the learning rate stays at 0.001" in capsys.readouterr().err
    assert up("--tokens=9500", "--lr=0.002") == (9500, 0.002)
    assert run(["up", "run", "--tokens=7000"]) == 2


@pytest.mark.long
def test_a_home_without_workers_creates_the_run_that_a_worker_builds(tmp_path, prepare, tiny_model, chat_file):
    store, own = tmp_path / "new", {"model": str(tiny_model()), "data": str(chat_file())}
    flags = shlex.join([f"--{name}={path}" for name, path in own.items()]) + " --lora-rank 2 --epochs 3 --seed 5"
    prepare(store, flags)
    assert not store.exists()  # its first worker will
    prepare(store, flags, workers=0)
    record = read_record(store)
    task = make_task(record, "gpt", own)
    assert (record.task, record.seed, record.task_settings["lora_rank"]) == ("hf", 5, 2)
    assert record.budget.tokens == 3 * task.tokens_per_epoch
    tensors = describe(task.build_model(record.seed))
    assert Manifest.build(tensors.specs, tensors.aliases, record.sync.num_fragments).digest == record.manifest_digest
    prepare(store, flags, workers=0)
    assert read_record(store) == record
