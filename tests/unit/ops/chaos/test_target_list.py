"""Plans with unknown targets are rejected up front, with the valid targets listed."""

from pathlib import Path
from typing import Any

import pytest

from isles.ops.chaos.plan import NETWORK_KINDS, RANDOM_KINDS_WITH_LINKS, Plan, validate
from isles.ops.chaos.scheduler import Process
from isles.ops.chaos.target_list import Target, TargetList, targets_of, targets_of_project
from isles.ops.cli.chaos_options import RANDOM, read_plan
from isles.ops.cli.options import load_config
from isles.ops.launcher.launch import commands
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import UpSettings, section_models
from isles.proto.config.loader import Override
from isles.proto.errors import ConfigError

SETTINGS = UpSettings(workers="us=1,eu=2", outers=2, has_evaluator=False)
TARGETS = targets_of(SETTINGS)
ALL = "broker, outer, outer-2, us-0, eu-0, eu-1"


def plan(**fault: Any) -> Plan:
    return validate({"fault": [{"at": 1.0, "kind": "kill"}, {"at": 5.0, **fault}]}, "plan.toml")


@pytest.mark.parametrize("has_them", ["true", "false"])
def test_targets_are_the_processes_of_the_run(has_them: str, tmp_path: Path) -> None:
    wanted = {"up.workers": "us=1,eu=2", "up.outers": "3", "up.has_evaluator": has_them, "up.relays": has_them}
    config = load_config(section_models(), file=None, stated=[Override(*one, "a test") for one in wanted.items()])
    target_list = targets_of(config.section("up", UpSettings))
    relays = dict.fromkeys(config.section("up", UpSettings).relay_names.values(), "tcp://127.0.0.1:7700")
    children = commands(RunFolder(tmp_path), config, State(relays=relays))
    assert {name: member.role for name, member in target_list.members.items()} == {
        name: role for name, (role, _) in children.items()
    }
    assert target_list.regions == ("eu", "us")


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ({"kind": "kill", "process": "us-7"}, f"there is no process us-7 in the run of runs/demo: it has {ALL}"),
        ({"kind": "freeze", "role": "evaluator"}, f"there is no evaluator in the run of runs/demo: it has {ALL}"),
        ({"kind": "cut", "region": "asia"}, "there is no region asia in the run of runs/demo: it has eu, us"),
        ({"kind": "delay", "region": "asia"}, "there is no region asia in the run of runs/demo: it has eu, us"),
        (
            {"kind": "delay", "process": "outer"},
            "must target a worker or a relay: choose from us-0, eu-0, eu-1",
        ),
        ({"kind": "disk-lost"}, "disk-lost targets relays, and the run of runs/demo has none"),
    ],
)
def test_unknown_target_error_lists_the_known_ones(fault: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        TARGETS.check(plan(**fault), "plan.toml")
    text = str(caught.value)
    assert text.startswith(f"plan.toml: fault 2 (5 s: {fault['kind']} ")
    assert text.endswith(expected)


@pytest.mark.parametrize(
    "fault",
    [
        {"kind": "kill", "process": "outer-2"},
        {"kind": "kill", "role": "outer"},
        {"kind": "cut", "region": "eu"},
        {"kind": "reset", "process": "eu-1"},
        {"kind": "rate", "role": "worker"},
        {"kind": "freeze"},
        {"kind": "kill-all"},
    ],
)
def test_fault_with_a_possible_target_is_accepted(fault: dict[str, Any]) -> None:
    TARGETS.check(plan(**fault), "plan.toml")


def test_a_file_is_checked_when_it_is_read(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_text('[[fault]]\nat = 1\nkind = "kill"\nprocess = "us-7"\n', encoding="utf-8")
    with pytest.raises(ConfigError, match="there is no process us-7 in the run of runs/demo"):
        read_plan(str(path), {}, TARGETS)


def test_a_name_for_a_random_plan_is_checked_too() -> None:
    with pytest.raises(ConfigError, match=f"processes: there is no process us-7 in the run of runs/demo: it has {ALL}"):
        read_plan(RANDOM, {"chaos_processes": "us-0,us-7"}, TARGETS)


def test_random_plan_has_no_fault_without_a_target() -> None:
    wanted = {"chaos_for": 2000.0, "chaos_processes": "broker,us-0"}
    found = read_plan(RANDOM, wanted, TARGETS, RANDOM_KINDS_WITH_LINKS)
    assert {one.process for one in found.fault if one.kind in NETWORK_KINDS - {"cut"}} == {"us-0"}
    assert {one.process for one in found.fault if one.kind == "kill"} == {"broker", "us-0"}
    without_workers = read_plan(RANDOM, {**wanted, "chaos_processes": "broker"}, TARGETS, RANDOM_KINDS_WITH_LINKS)
    assert {one.kind for one in without_workers.fault} == {"kill", "freeze", "cut"}
    with pytest.raises(ConfigError, match="a worker or a relay among the selected processes"):
        read_plan(RANDOM, {"chaos_processes": "broker", "chaos_kinds": "delay,reset"}, TARGETS)
    unnamed = read_plan(RANDOM, {"chaos_for": 2000.0}, TARGETS)
    assert {one.role for one in unnamed.fault} == {"worker", "outer", "broker"}, "this run has no evaluator"
    with pytest.raises(ConfigError, match="No selected fault kind has a target"):
        read_plan(RANDOM, {}, TargetList({}, "the compose project empty"))


def test_a_project_has_its_containers_and_their_regions() -> None:
    found = [Process("broker", "broker", "", 1), Process("worker-us-2", "worker", "us", 0)]
    target_list = targets_of_project("isles", found)
    assert (target_list.workers, target_list.regions) == (("worker-us-2",), ("us",))
    with pytest.raises(ConfigError, match="no process us-0 in the compose project isles: it has broker, worker-us-2"):
        target_list.check_names(["us-0"], "a plan")


def test_large_target_list_is_truncated_in_errors() -> None:
    target_list = TargetList({f"us-{n}": Target("worker", "us") for n in range(100)}, "the run of runs/demo")
    with pytest.raises(ConfigError, match="us-18, us-19 and 80 more"):
        target_list.check_names(["broker"], "a plan")
