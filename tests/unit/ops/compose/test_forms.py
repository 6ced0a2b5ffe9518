"""Under Compose, advice names the variables of `.env`, and commands for the host's shell."""

import shlex
from pathlib import Path

import click
import pytest
import yaml

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.monitoring.alerts import Alerts
from isles.ops.admin.reconfigure import check_budget
from isles.ops.cli.main import isles, run
from isles.ops.cli.options import load_config
from isles.ops.compose.dashboard import publish
from isles.ops.compose.env import given_variables
from isles.ops.compose.forms import forms_of
from isles.ops.compose.share import Setting, Share
from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.proto.runtime.advice import advised, shown_with, variable_source

ROOT = Path(__file__).resolve().parents[4]
RECORD = RunRecord(
    run="demo", seed=1, sync=SyncSettings(), budget=Budget(tokens=9), manifest_digest="0" * 64, manifest="{}"
)


def forms(service, *settings, is_home=True):
    share = Share(is_home=is_home, settings=list(settings))
    return forms_of(service, share, given_variables(ROOT), "docker compose -p two")


def refusal_to_lower(monkeypatch):
    monkeypatch.setenv("ISLES_RUN__TOKENS", "5")
    with pytest.raises(ConfigError) as caught:
        check_budget(RECORD, load_config(["run"], file=None, stated=[]))
    return str(caught.value)


@pytest.mark.parametrize(
    ("service", "command"),
    [("worker-us", "exec broker isles change"), ("prepare", "run --rm --no-deps broker change --store /data")],
)
def test_the_command_depends_on_whether_the_broker_runs(service, command, monkeypatch):
    with shown_with(forms(service)):
        assert refusal_to_lower(monkeypatch) == (
            "the variable TOKENS: the run demo has a budget of 9 tokens, "
            f"which only `docker compose -p two {command} --tokens 5` can lower."
        )


def test_a_value_from_flags_is_named_by_its_flag(monkeypatch):
    with shown_with(forms("prepare", Setting("run.tokens", "5", "the flag --tokens"))):
        assert refusal_to_lower(monkeypatch).startswith("the flag --tokens: ")


def test_other_commands_and_variables_stay():
    with shown_with(forms("worker-us")):
        assert advised("up") == "`isles up`"
        assert variable_source("ISLES_TASK__DATA_FILES") == "the variable ISLES_TASK__DATA_FILES"


def test_a_region_leaves_the_commands_for_home_alone():
    with shown_with(forms("worker", is_home=False)):
        assert advised("change") == "`isles change`"
        assert advised("doctor").startswith("`docker compose -p two run --rm --no-deps --entrypoint isles worker doct")


def test_an_alert_about_a_crash_has_the_form_of_its_reader():
    with shown_with(forms("worker", is_home=False)):
        crash = RECORD.budget_fault(Budget(tokens=5))
    with shown_with(forms("broker")):
        [log] = Alerts(RoutingSettings()).record_crashes("eu-0", "eu", crash, 1.0)
        assert "`docker compose -p two exec broker isles change --tokens 5`" in log.fields["text"]
    assert "`isles change --tokens 5`" in str(log.fields["text"])


@pytest.mark.slow
@pytest.mark.parametrize(("service", "file"), [("worker-us", ""), ("prepare", ""), ("worker", ".region")])
def test_every_command_names_a_service_and_flags_that_exist(service, file):
    services = yaml.safe_load((ROOT / f"docker-compose{file}.yml").read_text())["services"]
    for text in forms(service, is_home=not file).commands.values():
        words = shlex.split(text.rpartition("docker compose -p two")[2])
        at = next((at for at, word in enumerate(words) if word in services), None)
        assert at is not None or words == ["stop"], text
        rest = [word for word in words[at:] if word != "isles"]
        rest = rest if rest[0] == "rollback" else rest[1:]
        if rest and rest[0] != "tar":
            command = isles.get_command(click.Context(isles), rest[0])
            command = command.commands[rest[1]] if rest[0] == "keys" else command
            assert {w for w in rest if w.startswith("-")} <= {o for one in command.params for o in one.opts}, text


def test_a_command_takes_its_forms_from_the_share_and_leaves_the_users_words(tmp_path, monkeypatch, capsys):
    (tmp_path / "keys").mkdir()
    Share(forms=forms("broker")).write(tmp_path / "keys")
    monkeypatch.setenv("CONTAINER_ROOT", str(tmp_path))
    assert run(["unquarantine", "`isles status`"]) == 2
    assert capsys.readouterr().err == (
        "isles: '`isles status`' is not a valid worker ID. "
        "`docker compose -p two exec broker isles status` lists the workers.\n"
    )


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
