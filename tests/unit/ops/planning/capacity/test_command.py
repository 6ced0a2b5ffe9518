"""Tests for the output and exit codes of `isles plan`."""

import json
import sys

import numpy as np
import pytest

from isles.ops.cli.main import run
from isles.ops.cli.plan_flags import parse_size
from isles.proto.codec import encode
from isles.proto.errors import UsageError
from isles.proto.rules.sizing import bits_of


def planned(capsys: pytest.CaptureFixture[str], *flags: str) -> tuple[int, str]:
    code = run(["plan", *flags])
    captured = capsys.readouterr()
    return code, captured.out + captured.err


def test_without_options_it_plans_the_published_case(capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = planned(capsys)
    assert code == 0
    assert "5.00 G parameters at 8 sites" in printed
    assert "198" in printed
    assert "0.84" in printed
    assert "Published for this model and 8 sites: 198 against 0.84 Gbit/s." in printed


def test_every_value_fits_a_narrow_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("isles.ops.format.FILE_WIDTH", 80)
    _, printed = planned(capsys)
    assert "$18.14 M" in printed
    assert "…" not in printed


def test_slow_links_get_a_sufficient_h_and_p(capsys: pytest.CaptureFixture[str]) -> None:
    _, printed = planned(capsys, "--codec-up", "int4", "--up-gbit", "0.2", "--num-fragments", "4")
    assert "H = 24 is too short for these links: H = 111 keeps every one below 80 %" in printed
    assert "which requires P = " in printed


def test_no_p_is_suggested_for_an_excessive_round_trip(capsys: pytest.CaptureFixture[str]) -> None:
    _, printed = planned(capsys, "--overlap-steps", "0.05")
    assert "no P is enough, raise tau" in printed


def test_the_answer_comes_first_and_the_details_behind_their_flag(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ("--parameters", "350M", "--sites", "4", "--days", "1")
    brief, detailed = planned(capsys, *flags)[1], planned(capsys, *flags, "--details")[1]
    assert [line.partition(":")[0] for line in brief.splitlines()[:3]] == ["One machine", "4 workers", "Speed-up"]
    assert ("Merging needs" in brief, "Merging needs" in detailed) == (False, True)


def test_the_hardware_is_sized_for_the_default_runs_shortest_interval(capsys: pytest.CaptureFixture[str]) -> None:
    plan = json.loads(planned(capsys, "--json", "--parameters", "12B", "--sites", "4")[1])
    assert plan["settings"]["interval_steps"] == min(one["interval_steps"] for one in plan["automatic"]) > 48
    assert bits_of(plan["settings"]["codec_up"]) == max(bits_of(one["codec"]) for one in plan["automatic"])
    assert plan["settings"]["num_fragments"] > 100


def test_json_is_one_object(capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = planned(
        capsys, *["--json", "--parameters", "350M", "--sites", "3", "--bits-up", "1.5", "--interval-steps", "24"]
    )
    plan = json.loads(printed)
    assert code == 0
    assert plan["settings"]["parameters"] == 350_000_000
    assert [(one["link"], one["direction"]) for one in plan["links"]] == [
        ("each site", "up"), ("each site", "down"), ("the broker", "in"), ("the broker", "out"),
    ]  # fmt: skip
    assert plan["links"][0]["gbit"] == pytest.approx(350e6 * 1.5 / 24 / 1e9, abs=1e-6)
    assert {one["process"]: one["count"] for one in plan["processes"]} == {"broker": 1, "outer": 1, "learner": 3}
    assert plan["needs"].keys() >= {"interval_steps", "num_fragments", "outer_cores"}


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (("--parameters", "many"), "write it as 350M, 5B"),
        (("--days", "2", "--", "python"), "--days plans without a trial"),
        (("--parameters", "1B", "--workers", "2"), "--parameters plans without a trial"),
        (("--sites", "3", "--workers", "2"), "Leave out --workers and --hosts"),
        (("--batch-size", "2", "--", sys.executable), "applies only to the built-in worker"),
        (("--sites", "0"), "must be a whole number from 1 to 1024"),
        (("--codec-up", "zip"), "codec_up"),
        (("--plot", "figure.pdf"), "ends with .png or .svg"),
        (("--plot", "no/such/folder/figure.png"), "there is no folder"),
    ],
)
def test_invalid_options_are_refused(flags: tuple[str, ...], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = planned(capsys, *flags)
    assert code == 2
    assert expected in printed
    assert len(printed.splitlines()) == 1


def test_a_stored_run_is_not_taken_for_the_demo(tmp_path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "config.toml").touch()
    code, printed = planned(capsys, str(tmp_path), "--workers", "2")
    assert (code, "Give the flags that started it" in printed) == (2, True)


def test_size_suffixes_are_parsed() -> None:
    assert [parse_size(text) for text in ("5B", "350M", "1.3T", "12", "0.5k")] == [
        5 * 10**9, 350 * 10**6, 1_300_000_000_000, 12, 500,
    ]  # fmt: skip
    with pytest.raises(UsageError):
        parse_size("5e9 or so")


def test_the_bits_of_each_codec_are_those_of_gaussian_values() -> None:
    values = np.random.default_rng(0).standard_normal(200 * 960).astype(np.float32) * np.float32(1e-3)
    for codec in ("fp32", "bf16", "int8", "int4", "step0.5", "step1.1", "step1.5", "step1.9", "step2.5"):
        bits = 8 * len(encode(codec, values)) / values.size
        assert bits_of(codec) == pytest.approx(bits, rel=0.05, abs=0.02), codec
