"""Under Compose, advice names the variables of `.env`, and commands for the host's shell."""

import json
import shlex
from pathlib import Path

import click
import pytest
import yaml

from isles.ops import advice
from isles.ops.advice import reworded
from isles.ops.cli.main import isles, run
from isles.ops.compose.dashboard import publish
from isles.ops.compose.env import given_variables
from isles.ops.compose.share import Setting, Share
from isles.ops.compose.wordings import wordings_of
from isles.ops.processes.container_log import _Log

ROOT = Path(__file__).resolve().parents[4]
LOWER = "the variable ISLES_RUN__TOKENS: the budget is 9, which only `isles change --tokens 5` can lower."


def table(service, *settings, is_home=True):
    share = Share(is_home=is_home, settings=list(settings))
    return wordings_of(service, share, given_variables(ROOT), "docker compose -p two")


@pytest.mark.parametrize(
    ("service", "command"),
    [("worker-us", "exec broker isles change"), ("prepare", "run --rm --no-deps broker change --store /data")],
)
def test_the_command_depends_on_whether_the_broker_runs(service, command):
    text = f"the variable TOKENS: the budget is 9, which only `docker compose -p two {command} --tokens 5` can lower."
    assert reworded(LOWER, table(service)) == text == reworded(text, table(service))


def test_a_value_from_flags_is_named_by_its_flag():
    assert reworded(LOWER, table("prepare", Setting("run.tokens", "5", "the flag --tokens"))).startswith(
        "the flag --to"
    )


@pytest.mark.parametrize(
    "text", ["the variable ISLES_TASK__DATA_FILES", "Start `isles up`.", "`isles export CHECKPOINT_FOLDER`"]
)
def test_other_phrases_stay(text):
    assert reworded(text, table("worker-us")) == text


def test_a_region_leaves_the_commands_for_home_alone():
    text = reworded("`isles change` or `isles doctor`", table("worker", is_home=False))
    assert text.startswith("`isles change` or `docker compose -p two run --rm --no-deps --entrypoint isles worker doct")


@pytest.mark.slow
@pytest.mark.parametrize(("service", "file"), [("worker-us", ""), ("prepare", ""), ("worker", ".region")])
def test_every_command_names_a_service_and_flags_that_exist(service, file):
    services = yaml.safe_load((ROOT / f"docker-compose{file}.yml").read_text())["services"]
    for phrase, text in table(service, is_home=not file).items():
        if phrase.startswith("`"):
            words = shlex.split(text.strip("`").rpartition("docker compose -p two")[2])
            at = next((at for at, word in enumerate(words) if word in services), None)
            assert at is not None or words == ["stop"], text
            rest = [word for word in words[at:] if word != "isles"]
            rest = rest if rest[0] == "rollback" else rest[1:]
            if rest and rest[0] != "tar":
                command = isles.get_command(click.Context(isles), rest[0])
                command = command.commands[rest[1]] if rest[0] == "keys" else command
                assert {w for w in rest if w.startswith("-")} <= {o for one in command.params for o in one.opts}, text


def test_a_service_logs_its_advice_in_the_wording_of_its_share(tmp_path, monkeypatch, capfd):
    (tmp_path / "keys").mkdir()
    Share(wordings=table("prepare")).write(tmp_path / "keys")
    monkeypatch.setenv("CONTAINER_ROOT", str(tmp_path))
    monkeypatch.setattr(advice, "wordings", advice.wordings.__wrapped__)
    monkeypatch.setattr(_Log, "current", None)
    _Log("prepare").add("error", "process.failed", text=LOWER, path=LOWER)
    line = json.loads(capfd.readouterr().err)
    assert (line["text"], line["path"]) == (reworded(LOWER, table("prepare")), LOWER)


def test_the_dashboard_logs_the_published_address_and_keeps_its_token(tmp_path):
    for name in ("one", "two"):
        assert run(["keys", "new", name, "--role=operator", f"--keys={tmp_path}"]) == 0

    def url(key, **variables):
        variables["DASHBOARD_ADDRESS"] = "0.0.0.0:7781"
        publish(variables, next(tmp_path.rglob(f"{key}.key")))
        return variables["COMPOSE_DASHBOARD_URL"].replace(variables["ISLES_DASHBOARD__TOKEN"], "T"), variables

    assert url("one") == url("one") != url("two")
    assert url("one")[0] == "http://127.0.0.1:7781/?token=T"
    assert url("one", ISLES_DASHBOARD__TOKEN="own")[0] == "http://127.0.0.1:7781/"
