"""Validation and random generation of fault plans."""

import random
from pathlib import Path
from typing import Any

import pytest

from isles.ops.chaos.plan import (
    KINDS,
    NETWORK_KINDS,
    RANDOM_KINDS,
    RANDOM_KINDS_WITH_LINKS,
    Fault,
    RandomPlan,
    draw,
    parse_kinds,
    validate,
)
from isles.ops.chaos.target_list import Target, TargetList, targets_of
from isles.ops.cli.chaos_options import RANDOM, read_plan
from isles.ops.settings import UpSettings
from isles.proto.errors import ConfigError, UsageError

TARGETS = targets_of(UpSettings(workers="us=2"))
WITH_RELAYS = targets_of(UpSettings(workers="us=1,eu=1", relays=True))


def error_text(fault: dict[str, Any]) -> str:
    with pytest.raises(ConfigError) as caught:
        validate({"fault": [{"at": 1.0, "kind": "kill"}, fault]}, "plan.toml")
    text = str(caught.value)
    assert "\n" not in text
    return text


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ({"kind": "kill"}, "plan.toml: fault 2: at is missing"),
        ({"at": 1.0, "kind": "explode"}, "kind = 'explode' is not one of kill, kill-all"),
        (
            {"at": 1.0, "kind": "kill", "proces": "us-0"},
            "there is no setting proces. Valid settings: at, kind, process",
        ),
        ({"at": -1.0, "kind": "kill"}, "fault 2: at: input should be greater than or equal to 0"),
        ({"at": 1.0, "kind": "kill", "process": "us-0", "role": "worker"}, "both a process and a role"),
        ({"at": 1.0, "kind": "kill-all", "process": "us-0"}, "kill-all affects the whole run. Remove process."),
        ({"at": 1.0, "kind": "cut"}, 'cut needs a region, such as region = "us"'),
        ({"at": 1.0, "kind": "freeze", "region": "us"}, "Set process or role instead of region"),
        ({"at": 1.0, "kind": "delay", "role": "outer"}, "role can only be worker"),
        ({"at": 1.0, "kind": "kill", "seconds": 3.0}, "kill has no duration. Remove seconds."),
        ({"at": 1.0, "kind": "freeze", "delay_seconds": 1.0}, "delay_seconds belongs to the kind delay"),
        ({"at": 1.0, "kind": "kill", "process": "../etc"}, "is not a valid process or region name"),
    ],
)
def test_invalid_fault_is_refused(fault: dict[str, Any], expected: str) -> None:
    assert expected in error_text(fault)


@pytest.mark.parametrize("fault", [3, "kill", {"at": 1.0, "kind": "kill"}])
def test_malformed_fault_list_error_shows_the_format(fault: Any) -> None:
    with pytest.raises(ConfigError, match=r"plan.toml: fault: each fault is a table .* \[\[fault\]\]"):
        validate({"fault": fault}, "plan.toml")


def test_an_unknown_key_of_a_plan_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"there is no setting faults\. Valid settings: seed, fault\."):
        validate({"faults": []}, "plan.toml")


def test_every_kind_and_fault_has_a_description() -> None:
    for kind in KINDS:
        given: dict[str, Any] = {"at": 2.0, "kind": kind} | ({"region": "us"} if kind == "cut" else {})
        assert Fault(**given).description.startswith(f"2 s: {kind}")
        assert KINDS[kind]


def test_a_plan_is_read_from_a_file_and_its_seed_may_be_replaced(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_text('seed = 4\n[[fault]]\nat = 1\nkind = "freeze"\nrole = "worker"\nseconds = 2\n', encoding="utf-8")
    plan = read_plan(str(path), {"chaos_seed": None}, TARGETS)
    assert (plan.seed, plan.ends_at) == (4, 3.0)
    assert read_plan(str(path), {"chaos_seed": 9}, TARGETS).seed == 9
    assert not plan.has_network_faults


def test_random_plan_options_are_refused_with_a_file(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_text("", encoding="utf-8")
    with pytest.raises(ConfigError, match="'every' applies only to a random plan"):
        read_plan(str(path), {"chaos_every": 3.0}, TARGETS)


def test_missing_or_invalid_plan_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot be read"):
        read_plan(str(tmp_path / "nothing"), {}, TARGETS)
    path = tmp_path / "plan.toml"
    path.write_text("[[fault", encoding="utf-8")
    with pytest.raises(ConfigError, match="is not valid TOML"):
        read_plan(str(path), {}, TARGETS)


def test_random_plan_depends_only_on_the_seed() -> None:
    wanted = RandomPlan(for_seconds=300, every_seconds=10, kinds=tuple(KINDS), regions=("eu", "us"))
    first, again, other = (draw(wanted, random.Random(seed)) for seed in (1, 1, 2))
    assert first == again != other
    assert len(first.fault) == 30
    times = [fault.at for fault in first.fault]
    assert times == sorted(times)
    assert all(fault.region in ("eu", "us") for fault in first.fault if fault.kind == "cut")
    assert all(fault.role == "worker" for fault in first.fault if fault.kind in NETWORK_KINDS - {"cut"})


def test_random_faults_target_the_named_processes() -> None:
    plan = read_plan(RANDOM, {"chaos_processes": "us-0, outer", "chaos_kinds": "kill", "chaos_for": 200.0}, TARGETS)
    assert {fault.process for fault in plan.fault} == {"us-0", "outer"}


def test_default_random_faults_need_no_proxies_and_destroy_no_data() -> None:
    from_outside = read_plan(RANDOM, {"chaos_for": 1000.0}, TARGETS)
    assert {fault.kind for fault in from_outside.fault} == set(RANDOM_KINDS)
    under_up = read_plan(RANDOM, {"chaos_for": 3000.0}, TARGETS, RANDOM_KINDS_WITH_LINKS)
    drawn = [fault.kind for fault in under_up.fault]
    assert set(drawn) == set(KINDS) - {"kill-all", "disk-full", "disk-lost", "corrupt"}
    assert max(set(drawn), key=drawn.count) == "kill"


def test_random_faults_include_relays_only_if_the_run_has_them() -> None:
    drawn = read_plan(RANDOM, {"chaos_for": 5000.0}, WITH_RELAYS, RANDOM_KINDS_WITH_LINKS)
    kinds = {fault.kind for fault in drawn.fault if fault.role == "relay"}
    assert kinds == {"kill", "freeze", "disk-lost"} | NETWORK_KINDS - {"cut"}
    without = read_plan(RANDOM, {"chaos_for": 5000.0}, TARGETS, RANDOM_KINDS_WITH_LINKS)
    assert {fault.role for fault in without.fault} == {None, "broker", "outer", "worker", "evaluator"}


def test_only_named_relays_lose_their_disk() -> None:
    asked = {"chaos_processes": "us-0,relay-us,outer", "chaos_kinds": "disk-lost,delay,kill", "chaos_for": 1000.0}
    plan = read_plan(RANDOM, asked, WITH_RELAYS)
    target = {kind: {fault.process for fault in plan.fault if fault.kind == kind} for kind in KINDS}
    assert (target["disk-lost"], target["delay"]) == ({"relay-us"}, {"us-0", "relay-us"})
    assert target["kill"] == {"us-0", "relay-us", "outer"}


def test_a_random_plan_that_cannot_be_drawn_is_refused() -> None:
    with pytest.raises(ConfigError, match="cut needs a run with regions"):
        read_plan(RANDOM, {"chaos_kinds": "cut"}, TargetList({"broker": Target("broker")}, "a project"))
    with pytest.raises(ConfigError, match="every_seconds: input should be greater than 0"):
        read_plan(RANDOM, {"chaos_every": 0.0}, TARGETS)
    with pytest.raises(ConfigError, match="Make `every` longer"):
        read_plan(RANDOM, {"chaos_every": 1e-6}, TARGETS)
    with pytest.raises(ConfigError, match="Unknown fault kind 'explode'"):
        parse_kinds("kill,explode")
