"""The benchmark on a limiting link compares isles, torchft and the baselines by the time to the same loss."""

import json
import math
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _importable(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))


def run(folder, *arguments):
    path = folder / "results.json"
    command = [sys.executable, "-P", ROOT / "benchmarks/wan/loss.py", "--limited", f"--json={path}", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout, json.loads(path.read_text())["results"]


def test_methods_are_compared_where_both_stay_below_the_higher_final_loss():
    from benchmarks.wan.loss_small import same_loss_table

    curves = {
        "isles": [(5, 2.5), (10, 4.0), (30, 2.0)],
        "alone": [(30, 3.0), (150, 1.0)],
        "torchft:40,1,0.5,0,4": [(5, 4.0), (10, 3.0)],
    }
    assert list(same_loss_table({name: {"curve": curve} for name, curve in curves.items()}))[1:] == [
        "| one machine | 2.000 | 90 | 30 | 3.0 |",
        "| torchft, H = 40, outer 1 / 0.5, alpha 0, 4 x link | 3.000 | 10 | 20 | 0.5 |",
    ]


@pytest.mark.parametrize("method", ["island", "torchft:", "torchft:40,1", "torchft:x,1,0.5,0", "40,1,0.5,0"])
def test_an_unknown_method_is_refused(method, monkeypatch, capsys):
    from benchmarks.wan.loss_small import parse

    monkeypatch.setattr(sys, "argv", ["loss.py", f"--only={method}"])
    with pytest.raises(SystemExit):
        parse()
    assert f"unknown method {method!r}" in capsys.readouterr().err


@pytest.mark.long
def test_a_short_run_learns_and_says_if_torchft_is_missing(tmp_path):
    methods = ("isles", "torchft:5,1,0.5,0", "alone")
    text, results = run(tmp_path, "--short", "--megabits=100", *(f"--only={one}" for one in methods))
    assert ("not installed" in text) == (methods[1] not in results) == (find_spec("torchft") is None)
    assert all(one["curve"][-1][1] < math.log(256) - 0.3 for one in results.values())
    assert results["alone"]["curve"][-1][0] == pytest.approx(2 * 8 * 0.05)
    assert "isles: H = " in text


@pytest.mark.soak
def test_the_other_methods_learn_in_a_short_run(tmp_path):
    _, results = run(tmp_path, "--short", "--megabits=100", "--only=diloco", "--only=data-parallel")
    assert [one["curve"][-1][1] < math.log(256) - 0.3 for one in results.values()] == [True, True]


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_isles_reaches_the_same_loss_sooner_than_the_baselines_while_the_link_limits_it(tmp_path):
    from benchmarks.wan.loss_small import seconds_to

    _, results = run(tmp_path)
    limits = [limit for _, limit in results["isles"]["intervals"]]
    assert 2 * limits.count("link") > len(limits)
    for method in ("alone", "alone-half", "data-parallel"):
        ours, theirs = results["isles"]["curve"], results[method]["curve"]
        loss = max(ours[-1][1], theirs[-1][1])
        assert seconds_to(loss, ours) < seconds_to(loss, theirs)
