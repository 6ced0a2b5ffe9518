"""`isles doctor` checks the broker behind a relay, and distinguishes a cut link from another program."""

import json
from typing import Any

import pytest

from isles.ops.cli import doctor, main
from isles.proto.auth.key_files import client_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]


def examine(capsys: pytest.CaptureFixture[str], region: Any, *more: str) -> tuple[int, dict[str, Any]]:
    """Return the exit code and the findings by check."""
    code = main.run(["doctor", "--relay", str(region.relay.address), "--json", *more])
    return code, {finding["check"]: finding for finding in json.loads(capsys.readouterr().out)["findings"]}


@pytest.mark.long
def test_all_checks_pass_through_a_relay(make_region, initialise, capsys, monkeypatch):
    # On a busy machine, loopback would count as a long link, for which the verdict depends on the host's TCP buffers.
    monkeypatch.setattr("isles.ops.doctor.findings.LONG_ROUND_TRIP_SECONDS", float("inf"))
    region = make_region(has_keys=True)
    initialise(region.worker())
    region.keys.name_relays("me", ["relay"])
    code, found = examine(capsys, region, "--key", str(client_file(region.keys.path, "me")))
    assert (code, [one for one in found.values() if one["verdict"] != "ok"]) == (0, [])
    assert "run trial" in found["answer"]["text"]


def test_relay_without_its_broker_is_diagnosed(
    make_region: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    examine_ports = doctor._examine_ports  # only the wait for an answer is meant to expire
    monkeypatch.setattr(doctor, "_examine_ports", lambda address, _: examine_ports(address, 90.0))
    region = make_region()
    region.cut()
    code, found = examine(capsys, region, "--timeout", "1")
    assert (code, found["answer"]["verdict"]) == (1, "wrong")
    assert "no broker answered through it" in found["answer"]["text"]
    assert "link.lost" in found["answer"]["advice"]
