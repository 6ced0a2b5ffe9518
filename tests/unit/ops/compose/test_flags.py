"""How FLAGS and `.env` reach the Compose services."""

import json
import os

import click
import pytest

from isles.ops.cli import up
from isles.ops.cli.main import run
from isles.ops.cli.options import SettingOption, load_config
from isles.ops.compose import container, mounts
from isles.ops.compose import flags as compose_flags
from isles.ops.compose.env import dropped_text, hide_file, unused_variables
from isles.ops.compose.flags import parse_flags
from isles.ops.settings import section_models
from isles.proto.errors import ConfigError

REGIONS = {"us": 2, "eu": 1, "asia": 0}
SERVICES = ("broker", "relay-us", "outer", "evaluator", "worker-us", "worker-eu", "follower", "prepare", "dashboard")


@pytest.fixture(autouse=True)
def empty_container(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {})


def variables(text, service, **own):
    """Return a service's variables, if it has `own` besides those that all share."""
    environment = os.environ | own
    parse_flags(text, REGIONS).share_of(service).apply(environment)
    return environment


def holders(text, secret):
    flags = parse_flags(text, REGIONS)
    return {service for service in SERVICES if secret in flags.share_of(service).model_dump_json()}


@pytest.mark.long
def test_every_setting_flag_of_up_is_delivered_or_refused_with_a_remedy():
    refused = {}
    for option in (one for one in up.build("up").params if isinstance(one, SettingOption)):
        section, _, name = option.key.partition(".")
        default = section_models()[section].model_fields[name].default
        if default is None or default == "":
            continue
        text = (option.opts if default else option.secondary_opts)[0] if option.is_flag else f"{option.flag}={default}"
        try:
            assert holders(text, f'"{option.key}"'), text
        except ConfigError as error:
            refused[option.key] = str(error)
    assert all("Compose starts its own" in text and "Use docker-compose" not in text for text in refused.values())
    assert {key for key in refused if not key.startswith("up.")} == {"broker.bind", "broker.port"}


@pytest.mark.parametrize(
    ("text", "key", "services"),
    [
        ("--min-sites 2", "broker.min_sites", {"broker", "relay-us"}),
        ("--set broker.health_port=80", "broker.health_port", {"broker"}),
        ("--require-learners 2", "outer.require_learners", {"outer"}),
        ("--save-best", "evaluator.save_best", {"evaluator"}),
        ("--device cpu", "evaluator.device", {"evaluator"}),
        ("--grad-accum 2", "worker.gradient_accumulation", {"worker-us", "worker-eu"}),
        ("--set worker.eu.step_seconds=2", "worker.step_seconds", {"worker-eu"}),
        ("--set worker.eu-0.step_seconds=2", "worker.step_seconds", {"worker-eu"}),
        ("--sync.codec-up auto", "sync.codec_up", {"worker-us", "worker-eu", "prepare"}),
        ("--log-level debug", "log.level", set(SERVICES)),
    ],
)
def test_a_flag_reaches_the_services_that_it_concerns(text, key, services):
    assert holders(text, key) == services


def test_secrets_in_flags_reach_only_their_users():
    text = "--streaming --data 'https://host/a.jsonl?sig=SIGNED' --on-event 'curl https://host/HOOK'"
    assert holders(text, "SIGNED") == {"worker-us", "worker-eu", "evaluator", "prepare", "follower"}
    assert holders(text, "HOOK") == {"follower"}
    assert parse_flags(text, REGIONS).share_of("follower").words == ["--on-event=curl https://host/HOOK"]


def test_the_options_of_follow_pass_through(monkeypatch):
    declared = [click.Option(["--some-switch/--no-some-switch"]), click.Option(["--some-value"], type=int)]
    monkeypatch.setattr(compose_flags, "_follow_options", lambda: declared)
    words = parse_flags("--no-some-switch --seed 2 --some-value 3", REGIONS).share_of("follower").words
    assert words == ["--no-some-switch", "--some-value=3"]


@pytest.mark.parametrize(
    "settings",
    [
        '[task]\ndata = ["a b", "c"]\ndata_weights = [0.8, 0.2]\nstreaming = true\n[run]\ntokens = "2M"\nseed = 5',
        '[run]\ntask = "own:make"\n[task]\nname = "12"\nrate = 1e-5\nis_on = false',
    ],
)
def test_a_settings_file_gives_a_worker_the_same_values_as_it_gives_up(settings, tmp_path):
    (tmp_path / "run.toml").write_text(settings)
    expected = load_config(["run", "task"], file=tmp_path / "run.toml", stated=[])
    os.environ.update(variables("--config run.toml", "worker-us"))
    assert load_config(["run", "task"], file=None, stated=[]).sections == expected.sections


def test_flags_replace_shared_variables_but_not_a_services_own():
    os.environ["ISLES_TASK__DATA"] = "shared"
    text = "--data one \\\n  --data 'two words'"
    assert variables(text, "worker-us")["ISLES_TASK__DATA"] == "one\ntwo words"
    assert variables(text, "worker-eu", ISLES_TASK__DATA="own")["ISLES_TASK__DATA"] == "own"


@pytest.mark.parametrize("text", ["--seed x", "--tokens 1 --rounds 1", "--set sync.intervl_steps=2", "--lr=-1"])
def test_errors_are_those_of_up(text, capsys):
    assert run(["up", *text.split()]) == 2
    with pytest.raises(ConfigError) as caught:
        parse_flags(text, REGIONS)
    assert capsys.readouterr().err == f"isles: {caught.value}\n"


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("--workers 3", "Set US, EU"),
        ("--hosts a,b", "isles invite"),
        ("--evaluator", "--scale evaluator=0"),
        ("--detach", "docker compose up --detach"),
        ("--time-limit 1h", "isles finish"),
        ("--chaos-seed 1", "isles chaos --compose"),
        ("runs/demo", "--project-name"),
        ("--requirements requirements.txt", "Add your script"),
        ("-- torchrun train.py", "each worker has one GPU"),
        ("--lr 0.1 -- python train.py", "--learning-rate.* only to the built-in worker"),
        ("--set worker.eu.threads=1 -- python train.py", "only to the built-in worker"),
        ("--set broker.store=elsewhere", "override"),
        ("--set worker.eu.key=other", "override"),
        ("--set worker.us-0.data=one", "worker.REGION.data"),
        ("--data 'open", "Check its quotes"),
    ],
)
def test_a_flag_without_meaning_names_the_compose_way(text, remedy):
    with pytest.raises(ConfigError, match=remedy):
        parse_flags(text, REGIONS)


@pytest.mark.parametrize(
    ("text", "own", "waiting"),
    [
        ("--set worker.us.data=north", {}, {"us"}),
        ("--set worker.us.data=north --set worker.eu.data=south", {}, {"eu", "asia"}),
        ("", {"eu": "south"}, {"eu"}),
        ("", {"us": "north", "eu": "south"}, {"eu"}),
    ],
)
def test_the_operators_data_defines_a_private_run(text, own, waiting):
    def waits(region):
        data = {"ISLES_TASK__DATA": own[region]} if region in own else {}
        return "ISLES_WORKER__AWAIT_RUN" in variables(f"--private-data --data main {text}", f"worker-{region}", **data)

    assert set(filter(waits, REGIONS)) == waiting


def test_a_region_with_its_own_private_data_does_not_validate_on_the_operators():
    os.environ["ISLES_TASK__EVAL_DATA"] = "held-out"
    text = "--private-data --data main --set worker.eu.data=south"
    assert [variables(text, f"worker-{region}")["ISLES_TASK__EVAL_DATA"] for region in ("us", "eu")] == ["held-out", ""]


def test_the_broker_awaits_only_regions_with_workers_and_knows_their_weights():
    found = variables("--private-data --data main --set worker.eu.data=south --site-weights us=2,eu=1", "broker")
    assert found["ISLES_BROKER__SPARE_KEYS"] == "worker-asia"
    assert found["ISLES_BROKER__SITE_WEIGHTS"].startswith("worker-us=2.0,worker-eu=1.0")


@pytest.mark.parametrize(("start", "newline"), [("", "\n"), ("\ufeff", "\r\n")])
def test_variables_without_effect_are_named(start, newline, tmp_path, request):
    (tmp_path / "docker-compose.yml").write_text((request.config.rootpath / "docker-compose.yml").read_text())
    (tmp_path / "docker-compose.override.yml").write_text("environment:\n  - ISLES_SYNC__QUORUM\n")
    named = ["SEED=3", "export LR_SCHEDULER_TYPE = linear", "CODEC_UP=int8", "model=a", "EPOCH=2", "ISLES_A__B=1"]
    named.append("BETA1=0.8")
    others = ["# TF32=1", "MODEL=a", "HF_TOKEN=a", "OPENAI_API_KEY=a", "COMPOSE_FILE=a", "ISLES_SYNC__QUORUM=2"]
    others += ['NOTE="a', 'ROUNDS=1"', "WARMUP_RATIO=0.1", "FLAGS=--warmup-ratio ${WARMUP_RATIO}"]
    (tmp_path / ".env").write_bytes((start + newline.join(named + others)).encode())
    assert unused_variables(tmp_path) == {
        "SEED": "Give --seed in FLAGS",
        "LR_SCHEDULER_TYPE": "Give --lr-scheduler-type in FLAGS",
        "CODEC_UP": "Give --sync.codec-up in FLAGS",
        "model": "Name it MODEL",
        "EPOCH": "Name it EPOCHS",
        "ISLES_A__B": "Give --set SECTION.KEY=VALUE in FLAGS",
        "BETA1": "Give --adam-beta1 in FLAGS",
    }


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("FLAGS=--seed 3\nFLAGS=--save-best", "FLAGS is set more than once"),
        ("FLAGS=--seed 3\r\n  --save-best\r\n", "starts with a flag"),
        ("FLAGS=--seed 3\n--lr=1", "starts with a flag"),
        ("FLAGS=--seed 3 # --save-best", "ends at ' #'"),
        ("FLAGS=--seed 3\nFLAGS=${FLAGS} --save-best\n# FLAGS=--lr 1\nUS=2 # two GPUs", None),
        ('FLAGS="--seed 3\n  --text-column a #b"\nEU=1\nEU=1', None),
    ],
)
def test_text_that_compose_drops_from_the_env_file_is_named(tmp_path, text, warning):
    (tmp_path / ".env").write_text(text)
    assert [warning in found for _, found in dropped_text(tmp_path)] == ([True] if warning else [])


def test_a_region_without_workers_needs_no_data():
    text = "--private-data --data ./a --set worker.eu.data=./b --set worker.asia.data=./c"
    flags = parse_flags(text, {"us": 1, "eu": 1, "asia": 0})
    assert flags.share_of("prepare").inputs == [("data", "./b")]


def test_keys_reports_without_values_and_delivers_nothing_after_an_error(monkeypatch, tmp_path, capsys):
    for name in ("INPUT_DIR", "PROJECT_DIR", "KEYS_DIR"):
        monkeypatch.setattr(mounts, name, tmp_path)
    monkeypatch.setattr(mounts, "ENV_MASK", tmp_path / "mask")
    (tmp_path / ".env").write_text("SEED=8675309")
    os.environ.update(REGIONS="us=1", FLAGS="--tokens")
    assert container.main(["keys", "deliver", f"--keys={tmp_path}/broker", "outer=outer"]) == 2
    output = capsys.readouterr().err
    assert [json.loads(line)["event"] for line in output.splitlines()] == ["settings.ignored", "process.failed"]
    assert "8675309" not in output
    assert not (tmp_path / "broker").exists()


def test_the_mask_points_to_the_env_file_only_while_there_is_one(tmp_path):
    link, env_file = tmp_path / "mask", tmp_path / ".env"
    link.touch()  # the mount point that Docker creates
    env_file.touch()
    hide_file(env_file, link)
    assert link.readlink() == env_file
    env_file.unlink()
    hide_file(env_file, link)
    assert not link.is_symlink()
