"""A saved model holds no key, password or private system prompt, also if an earlier release has stored its run."""

import json
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

from isles.brokers.store.store import Store
from isles.ops.admin.best_model import KeptBest
from isles.ops.admin.reconfigure import write_record
from isles.ops.admin.withheld import keep_prompt, read_prompt
from isles.ops.cli.main import run
from isles.ops.follow.result_folder import ResultFolder
from isles.proto.config.credentials import secret_settings
from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.global_parameters import FragmentValues, GlobalParameters
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.sharing import SYSTEM_PROMPT
from isles.workers.trainer.training.run_task import make_task
from isles.workers.trainer.training.saved_models import BestModel
from isles.workers.trainer.training.saving import save_folder, save_shards, save_tensors

MODEL = torch.nn.Linear(1, 1, bias=False)
PROMPT = "Never say HIDDEN.\r\nBe brief."
SECRETS = {"api_key": "HIDDEN", "rows": "mysql://me:HIDDEN@db/rows"}
STORED = {**SECRETS, "width": 3, f"{SYSTEM_PROMPT}_0000": json.dumps([PROMPT])}
TASK = f"{__name__}:Task"


class Task:
    dataset = build_model = loss = staticmethod(list)

    def __init__(self, _settings):
        pass


def new_record(settings):
    new_run = NewRun("run", SyncSettings(), Budget(tokens=9), task_settings=settings)
    return new_run.record(new_run.manifest(describe(MODEL)))


@pytest.mark.parametrize(
    "setting",
    [
        "password=1234", "dbPassword=hunter2", "openai_api_key=abcd", "client_secret=abcd", "auth_token=abcd1234",
        "wandb_key=0123456789abcdef0123", "url=redis://:a/b@cache", "dsn=host=db password=abcd",
        "url=https://a.test/x?sv=1&sig=abcd1234", "url=https://a.test/x?X-Amz-Signature=abcd1234",
        "repo=https://ghp_abcdefghijklmnopqrst@a.test/x", "hub=hf_abcdefghijklmnopqrstuv",
        "header=Bearer abcdefghijklmnop", "pem=-----BEGIN PRIVATE KEY-----",
        "service_key=123e4567-e89b-12d3-a456-426614174000", "llm_key=sk-proj-Ab3dEf_9hIjKlMn0pQ-rStUv",
    ],
)  # fmt: skip
def test_a_key_or_password_is_recognised(setting):
    name, _, value = setting.partition("=")
    assert secret_settings({name: int(value) if value.isdigit() else value}) == {name: "***"}


def test_other_settings_are_not_taken_for_secrets():
    settings = {
        "eos_token": "<|end_2|>", "pad_token": "[PAD]", "max_tokens": 12345678, "label_key": "label_2", "secret": True,
        "tls_key": "/etc/certs/27/client.key", "url": "https://a.test:8080/@me/rows?split=train",
        "password_bits": 4096, "repo": "ssh://git@a.test/x", "api_key": "", "prompt": "Bearer of bad news",
        "image_key": "observation.images.camera_1", "s3_key": "datasets/2026/train.parquet", "max_token": 12345678,
        "mask_token": "extra_id_0", "sep_token": "unused123",
    }  # fmt: skip
    assert secret_settings(settings) == {}


def test_a_new_run_of_a_task_is_refused_before_anything_is_stored(tmp_path, capsys):
    assert run(["up", str(tmp_path / "run"), f"--task={TASK}", "--rounds=1", "--set=task.api_key=HIDDEN"]) == 2
    error = capsys.readouterr().err
    assert ("task.api_key" in error, "HIDDEN" in error, list(tmp_path.iterdir())) == (True, False, [])
    with pytest.raises(ConfigError, match=r"task\.api_key and task\.rows"):
        make_task(None, TASK, SECRETS)


def test_a_stored_run_still_gives_its_task_the_secrets():
    record = new_record({}).model_copy(update={"task": TASK, "task_settings": SECRETS})
    assert make_task(record, TASK, SECRETS).settings.items() >= SECRETS.items()


def test_a_script_records_no_secret():
    assert new_record({**SECRETS, "width": 3}).task_settings == {"api_key": "***", "rows": "***", "width": 3}


def test_exports_of_a_stored_run_hold_no_secret_and_its_store_supplies_them(tmp_path):
    record = new_record({}).model_copy(update={"task_settings": STORED})
    parameters = GlobalParameters(record, {0: FragmentValues(1, 1, torch.zeros(1))})
    save_tensors(parameters, tmp_path / "model.safetensors")
    save_shards(parameters, tmp_path / "shards")
    task, best = SimpleNamespace(exports_folder=False, pretrained=None), BestModel(run="run", validation_loss=1)
    save_folder(task, MODEL, parameters, tmp_path / "models/best", best)
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"HIDDEN" in path.read_bytes()]
    with pytest.raises(UsageError, match="--system"):
        read_prompt(tmp_path)

    with closing(Store.open(tmp_path / "store")):
        pass
    write_record(tmp_path / "store", record)
    assert read_prompt(tmp_path) == PROMPT
    with KeptBest.find(tmp_path).open_parameters() as (kept, _):
        assert kept.record.task_settings.items() >= {**SECRETS, "width": 3}.items()


def test_the_prompt_is_closed_to_others_and_moves_with_its_results(tmp_path):
    keep_prompt(STORED, tmp_path)
    assert (tmp_path / "system_prompt.txt").stat().st_mode & 0o007 == 0
    assert read_prompt(ResultFolder(tmp_path).set_results_aside()) == PROMPT
    assert not (tmp_path / "system_prompt.txt").exists()
