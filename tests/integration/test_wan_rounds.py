"""`benchmarks/wan/rounds.py` accounts for all of a round's time and of a link's bytes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.wait import WAIT_SECONDS

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _importable(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))


def event(name, at, **fields):
    return {"event": name, "at": at, "fragment": 0, **fields}


def one_round(*, asked_at=10.25):
    """Worker l0 opens the round, and l1 answers over the only link."""
    from benchmarks.wan.links import LinkTraffic, Traffic
    from benchmarks.wan.rounds_cases import Case
    from benchmarks.wan.rounds_sites import Recording

    choices = {"interval_steps": 20, "interval_limit": "link", "codec": "step1"}
    events = {
        "broker": [
            event("round.committed", 5, version=1),
            event("offered", 10.125, learner="l0", number=7),
            event("contribution.accepted", 10.2, learner="l0", number=7),
            event("offered", 10.6, learner="l1", number=3),
            event("contribution.accepted", 11, learner="l1", number=3),
            event("round.committed", 12, version=2),
        ],
        "outer": [event("merging", 11.25, version=2, deltas=[["l0", 7], ["l1", 3]], **choices)],
        "l0": [
            event("taken", 10, number=7, step=100),
            event("message", 10, direction="up", kind="Offer", header_bytes=200, payload_bytes=1000),
            event("arrived", 12.01, version=2),
            event("applied", 12.1, version=2, step=121),
        ],
        "l1": [
            event("message", 4, direction="up", kind="Offer", header_bytes=200, payload_bytes=1000),
            event("asked", asked_at, version=2),
            event("taken", 10.5, number=3, step=50),
            event("message", 10.5, direction="up", kind="Offer", header_bytes=200, payload_bytes=1000),
            event("arrived", 13, version=3),  # it skips version 2
            event("applied", 13.5, version=3, step=80),
        ],
    }
    links = [LinkTraffic(Traffic(), Traffic()), LinkTraffic(Traffic(num_bytes=1350, stream_bytes=1250), Traffic())]
    return Recording(Case(workers=2), 1000, 1, half_at=8, end_at=16, events=events, links=links, load=0)


def test_a_round_is_split_into_stages_and_a_link_into_kinds():
    from benchmarks.wan.rounds_analysis import analyse
    from benchmarks.wan.rounds_report import report

    result = analyse(one_round())
    assert list(result["stage_seconds"].values()) == [0.125, 0.125, 0.25, 0.5, 0.25, 0.75, 1, 0.5]
    assert (result["rounds_per_fragment"], result["second_half_rounds_per_fragment"]) == (2, 1)
    assert (result["opener_delay_steps"]["median"], result["others_delay_steps"]["median"]) == (21, 30)
    assert result["asked_per_round"] == 1
    lines = list(report("one", result))
    assert "| All | 3.500 | 43.8 | 35.0 |" in lines
    assert "| Payloads | 1.00 | 1,000 |  |  | 74.1% |" in lines
    assert "| Offer | 1.00 | 200 |  |  | 14.8% |" in lines
    assert "| ZMTP, CURVE and retransmissions |  | 50 |  | 0 | 3.7% |" in lines
    assert "| All | 1.00 | 1,350 |  | 0 | 100.0% |" in lines


def test_a_request_that_comes_after_the_delta_adds_no_time():
    from benchmarks.wan.rounds_analysis import analyse

    result = analyse(one_round(asked_at=12.5))
    assert list(result["stage_seconds"].values())[:4] == [0.125, 0.375, 0, 0.5]
    assert result["asked_per_round"] == 0


def test_a_run_without_a_whole_round_asks_for_more_time():
    from benchmarks.wan.rounds_analysis import analyse

    recording = one_round()
    recording.events["l1"].pop()
    with pytest.raises(SystemExit, match="raise --seconds"):
        analyse(recording)


@pytest.mark.long
def test_the_taps_see_the_rounds_and_the_bytes_of_real_processes(tmp_path):
    path = tmp_path / "rounds.json"
    command = [sys.executable, "-P", ROOT / "benchmarks/wan/rounds.py", "--short", "--fragments=2", f"--json={path}"]
    run = subprocess.run(command, capture_output=True, text=True, check=False, timeout=2 * WAIT_SECONDS)
    assert run.returncode == 0, run.stderr
    assert "| Payloads |" in run.stdout
    result = json.loads(path.read_text())["short"]
    assert result["fragments"] == 2
    assert sum(result["stage_seconds"].values()) > result["case"]["milliseconds"] / 1000
    for kinds in result["traffic"].values():
        assert max(kinds, key=lambda kind: kinds[kind]["bytes"]) == "Payloads"
