"""The arguments and optimizer settings that a script reports to the broker."""

import pytest
import torch
from torch import nn

from isles.proto.messages import Report, pack
from isles.workers.learner.comm.script_settings import script_settings


@pytest.fixture
def describe(monkeypatch):
    monkeypatch.setattr("isles.workers.learner.comm.script_settings.file_settings", lambda *_: {})
    monkeypatch.setattr("isles.workers.learner.comm.script_settings.code_words", lambda *_: {"fit", "model", "depth"})

    def call(*arguments, optimizers=(), is_private=False, has_trained=False):
        monkeypatch.setattr("sys.argv", ["/project/train.py", *arguments])
        return script_settings(optimizers, is_private=is_private, has_trained=has_trained)

    return call


def test_arguments_are_listed_by_name(describe):
    words = ["fit", "--lr", "3e-4", "--shift", "-1", "--amp", "--sizes", "8", "16", "--max-tokens=5", "model.depth=2"]
    assert {key: value for key, value in describe(*words).items() if key != "optimizer"} == {
        "command": "train.py fit",
        "command.--lr": "3e-4",
        "command.--shift": "-1",
        "command.--amp": "true",
        "command.--sizes": "8 16",
        "command.--max-tokens": "5",
        "command.model.depth": "2",
    }


@pytest.mark.parametrize(
    "words",
    [
        ["--hf-token", "hunter"],
        ["--wandb-key=hunter"],
        ["--password", "-hunter"],
        ["--api-key", "hunter=a"],
        ["--set", "db.password=hunter"],
        ["--config", '{"apiKey": "hunter"}'],
        ["--cache", "redis://:hunter@host"],
        ["--data", "https://host/rows?sig=hunter"],
        ["-k", "hunter0123456789abcdef"],
        ["--passphrase", "hunter"],
        ["--cookie", "session=hunter"],
        ["--slack-webhook", "https://host/hunter"],
        ["--ping", "https://host/hunter01-2345-6789-abcd-0123456789ab"],
        ["hunter-from-a-variable"],
        ["--db-pw", "Tulip-hunter-41"],
        ["--login", "clerk:hunter"],
        ["--login", "hunter=a"],
        ["--login", "-hunter"],
        ["-p", "hunter"],
        ["-phunter"],
        ["model.depth=hunter"],
        ["--sizes", '[8,"hunter"]'],
        ["--db", '{"pw":"hunter"}'],
        ["hunter"],
    ],
    ids=" ".join,
)
def test_secrets_are_left_out(describe, monkeypatch, words):
    monkeypatch.setenv("SERVICE_TOKEN", "hunter-from-a-variable")
    settings = describe(*words, "--lr", "0.1")
    assert "hunter" not in str(settings)
    assert settings["command.--lr"] == "0.1"


def test_numbers_switches_and_the_words_of_the_code_are_sent(describe):
    values = ["8,16", "[0.9, 0.95]", "True", "false", "null", "1e-3", "fit"]
    assert describe("--values", *values, "unfit")["command.--values"] == " ".join([*values, "***"])


def test_any_command_line_fits_into_a_message(describe):
    settings = describe("\udcff\x1b" * 999, "--" + "x" * 999, *(f"--option{number}" for number in range(999)))
    assert pack(Report(name="", value=0.0, settings=settings))


def test_an_optimizer_is_described_by_its_peak_rates_and_not_in_mid_schedule(describe):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.AdamW([{"params": model.weight, "name": "ward"}, {"params": model.bias}])
    torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.1, 0.2], total_steps=10)
    settings = describe(optimizers=[optimizer], has_trained=True)
    assert (settings["optimizer"], settings["optimizer.lr"], settings["optimizer.name"]) == ("AdamW", "0.1/0.2", "ward")
    assert "ward" not in str(describe("--data", "ward", optimizers=[optimizer], is_private=True))
    model(torch.ones(1)).backward()
    optimizer.step()
    assert describe(optimizers=[optimizer], has_trained=True) == {"command": "train.py"}
