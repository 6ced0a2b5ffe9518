"""Tests for the output and exit codes of `isles simulate goodput`."""

import json

import pytest

from isles.ops.cli.main import run

SMALL = ("--chips", "30k,60k", "--learners", "2,4", "--days", "2")


def simulated(capsys: pytest.CaptureFixture[str], *flags: str) -> tuple[int, str]:
    code = run(["simulate", "goodput", *flags])
    captured = capsys.readouterr()
    return code, captured.out + captured.err


def test_a_table_has_a_row_for_each_system_and_a_column_for_each_fleet(capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = simulated(capsys, *SMALL)
    assert code == 0
    rows = [line for line in printed.splitlines() if line.strip()]
    assert rows[0].split() == ["goodput", "%", "30", "k", "60", "k"]
    assert [row.strip().partition("  ")[0] for row in rows[2:]] == [
        "data parallel, not elastic", "data parallel, elastic", "decoupled, M = 2", "decoupled, M = 4",
    ]  # fmt: skip


def test_json_has_one_object_per_system_and_fleet(capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = simulated(capsys, *SMALL, "--json")
    found = json.loads(printed)
    assert code == 0
    assert all(one.keys() == {"system", "learners", "chips", "goodput", "uptime"} for one in found)
    assert {one["system"] for one in found} == {"data-parallel", "elastic", "decoupled"}
    assert {(one["learners"], one["chips"]) for one in found if one["system"] == "decoupled"} == {
        (2, 30_000), (4, 30_000), (2, 60_000), (4, 60_000),
    }  # fmt: skip
    assert all(0 < one["goodput"] <= 1 and 0 < one["uptime"] <= 1 for one in found)


def test_same_seed_gives_the_same_results(capsys: pytest.CaptureFixture[str]) -> None:
    outputs = [simulated(capsys, *SMALL, "--json", "--seed", seed)[1] for seed in ("5", "5", "6")]
    assert outputs[0] == outputs[1] != outputs[2]


@pytest.mark.long
def test_rounds_are_shown_on_request(capsys: pytest.CaptureFixture[str]) -> None:
    _, printed = simulated(capsys, *SMALL, "--rounds", "--system", "decoupled", "--json")
    assert all({"participation", "rounds_per_hour", "merge_seconds", "lost", "merging"} <= one.keys()
               for one in json.loads(printed))  # fmt: skip
    _, printed = simulated(capsys, *SMALL, "--rounds")
    assert "in a round %" in printed


def test_a_setting_is_varied_in_one_table(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ("--chips", "60k", "--learners", "4", "--days", "2", "--vary", "quorum=1,4", "--json")
    _, printed = simulated(capsys, *flags)
    found = json.loads(printed)
    assert [one["quorum"] for one in found] == [1, 4]
    assert found[0]["goodput"] == found[1]["goodput"]
    assert found[0]["participation"] < found[1]["participation"]


def test_varied_table_fits_a_narrow_terminal_below_the_fleet(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("isles.ops.format.FILE_WIDTH", 80)
    flags = ("--chips", "60k", "--learners", "4", "--days", "2", "--vary", "broker-outage-seconds=30,600")
    _, printed = simulated(capsys, *flags)
    assert printed.strip().startswith("decoupled, M = 4 on 60 k chips")
    assert "…" not in printed


def test_published_values_are_shown_for_comparison(capsys: pytest.CaptureFixture[str]) -> None:
    _, printed = simulated(capsys, "--chips", "150k", "--learners", "16", "--days", "2", "--compare")
    assert "| 99" in printed
    assert "3 figures differ by" in printed


@pytest.mark.long
def test_a_small_fleet_is_also_simulated_event_by_event(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ("--chips", "1k", "--learners", "2", "--days", "0.1", "--chip-failure-years", "0.002", "--json")
    slow, fast = (json.loads(simulated(capsys, *flags, *more)[1]) for more in (("--events",), ()))
    assert [one["goodput"] for one in slow] == pytest.approx([one["goodput"] for one in fast], abs=1e-6)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (("--chips", "a lot"), "is not a list of chips"),
        (("--learners", "0"), "is not a list of learners"),
        (("--chips", "10", "--learners", "16"), "16 workers cannot share 10 chips"),
        (("--vary", "luck=1,2"), "the settings are"),
        (("--vary", "quorum=0,1"), "--vary quorum=0"),
        (("--chip-failure-years", "-1"), "must be a number above 0"),
        (("--chip-failure-years", "0.00001"), "too many failures to simulate"),
        (("--events",), "at most 200,000 chips"),
    ],
)
def test_invalid_options_are_refused(flags: tuple[str, ...], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = simulated(capsys, *flags)
    assert code == 2
    assert expected in printed
    assert len(printed.splitlines()) == 1
