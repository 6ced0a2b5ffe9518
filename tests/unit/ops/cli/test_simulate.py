"""Output and exit codes of `isles simulate`."""

import json

import pytest

from isles.ops.cli import simulate
from isles.ops.cli.main import run
from isles.ops.simulation.simulator import Report, Simulator


def report(seed: int, fault: str = "") -> Report:
    return Report(seed, "ab" * 32, fault, 101, 21, 5002, 9000, 61.5)


def advance(simulator: Simulator) -> Report:
    """Simulate a few events instead of a whole run."""
    for _ in range(100):
        simulator.advance()
    return report(simulator.scenario.seed)


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> dict[int, str]:
    """Seed -> the failure that it reports."""
    found: dict[int, str] = {}
    monkeypatch.setattr(
        Simulator, "run", lambda simulator: report(simulator.scenario.seed, found.get(simulator.scenario.seed, ""))
    )
    return found


def simulated(capsys: pytest.CaptureFixture[str], *flags: str) -> tuple[int, str]:
    code = run(["simulate", "faults", "--jobs", "1", *flags])
    captured = capsys.readouterr()
    return code, captured.out + captured.err


@pytest.mark.usefixtures("faults")
def test_passing_seeds_exit_with_0(capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = simulated(capsys, "--seeds", "3", "--first", "7")
    assert code == 0
    assert "3 seeds in" in printed
    assert "303 versions, 63 faults, 15,006 deliveries" in printed
    assert "in each at least 101, 21 and 5,002; 0 failed" in printed


def test_a_seed_that_fails_is_printed_with_the_command_that_replays_it(
    faults: dict[int, str], capsys: pytest.CaptureFixture[str]
) -> None:
    faults[2] = "a contribution is merged twice"
    code, printed = simulated(capsys, "--seeds", "3")
    assert code == 1
    assert "seed 2 of isles" in printed
    assert "a contribution is merged twice" in printed
    assert "isles simulate faults --seed 2 --trace" in printed
    assert "1 failed" in printed


def test_each_seed_is_a_line_of_json(faults: dict[int, str], capsys: pytest.CaptureFixture[str]) -> None:
    faults[1] = "oh"
    code, printed = simulated(capsys, "--seeds", "2", "--json")
    lines = [json.loads(line) for line in printed.splitlines()]
    assert code == 1
    assert [(line["seed"], line["fault"]) for line in lines] == [(0, ""), (1, "oh")]


@pytest.mark.usefixtures("faults")
def test_redirected_output_gets_progress_lines_except_with_json(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(simulate, "LINE_SECONDS", 0.0)
    _, printed = simulated(capsys, "--seeds", "3")
    assert [line.split(" in ")[0] for line in printed.splitlines()] == [
        "so far 1 seeds",
        "so far 2 seeds",
        "so far 3 seeds",
        "3 seeds",
    ]
    _, printed = simulated(capsys, "--seeds", "3", "--json")
    assert all(json.loads(line) for line in printed.splitlines())


def test_trace_prints_the_history_of_one_seed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Simulator, "run", advance)
    code, printed = simulated(capsys, "--seed", "4", "--trace")
    assert code == 0
    assert "seed 4: " in printed
    assert "broker receives from l" in printed


@pytest.mark.parametrize("flags", [("--trace",), ("--without", "luck")])
def test_invalid_options_are_refused(flags: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    code, printed = simulated(capsys, *flags)
    assert code == 2
    assert "--seed" in printed or "fence" in printed


def test_failure_report_names_the_code_version() -> None:
    assert simulate.code_version().startswith("isles ")
