"""Findings that `isles doctor` derives from its measurements."""

from typing import Any

import pytest

from isles.ops.cli.doctor import inspect_host
from isles.ops.doctor.findings import (
    Finding,
    LocalMachine,
    is_healthy,
    judge_bandwidth,
    judge_broker,
    judge_clock,
    judge_machine,
    judge_name,
    judge_ports,
    judge_round_trip,
    judge_store,
    judge_versions,
)
from isles.ops.doctor.link import CountingTransport, LinkMeasurements
from isles.ops.doctor.ports import PortProbe, Resolved
from isles.proto.messages import Channel, Head, Limits, Status, StoreInfo, WarningInfo, Welcome
from isles.proto.transport.interface import Arrival
from isles.proto.transport.memory import MemoryBroker

LIMITS = Limits()
MIB = 1 << 20


def status(**fields: Any) -> Status:
    return Status(run="demo", broker_incarnation="ab" * 8, uptime_seconds=75, progress=0.5, **fields)


def welcome() -> Welcome:
    heads = (Head(fragment=0, version=3),)
    return Welcome(new_session="cd" * 8, broker_incarnation="ab" * 8, seq=1, limits=LIMITS, heads=heads)


def measured(**fields: Any) -> LinkMeasurements:
    return LinkMeasurements(**{"status": status(release="1"), "welcome": welcome(), **fields})


def one(findings: list[Finding]) -> Finding:
    [finding] = findings
    return finding


def seen(state: Any = "zeromq", mechanism: str = "CURVE", address: str = "10.0.0.1") -> list[PortProbe]:
    return [PortProbe(channel, address, 7700, state, 0.01, mechanism) for channel in Channel]


# --------------------------------------------------------------------------------------------------- names, ports, keys


def test_a_host_name_shows_its_addresses_and_an_ip_is_not_repeated() -> None:
    assert judge_name("host", Resolved(("10.0.0.1", "10.0.0.2"))).text == "host is 10.0.0.1, 10.0.0.2"
    assert judge_name("[::1]", Resolved(("::1",))).text == "[::1]"


@pytest.mark.parametrize("state", ["refused", "unanswered", "unreachable", "silent", "foreign"])
def test_every_port_failure_has_advice(state: str) -> None:
    findings = judge_ports(seen(state))
    assert [finding.verdict for finding in findings] == ["wrong"] * 3
    assert findings[0].advice
    assert {finding.advice for finding in findings[1:]} == {""}


def test_a_partly_reachable_host_is_a_warning() -> None:
    findings = judge_ports([*seen("refused", address="10.0.0.1"), *seen(address="10.0.0.2")])
    assert [finding.verdict for finding in findings[:3]] == ["warning"] * 3
    assert "10.0.0.1 is refused" in findings[0].text


@pytest.mark.parametrize(("mechanism", "verdict"), [("CURVE", "ok"), ("NULL", "wrong")])
def test_a_broker_must_ask_for_a_key(mechanism: str, verdict: str) -> None:
    assert judge_ports(seen(mechanism=mechanism))[-1].verdict == verdict


def test_mixed_mechanisms_are_reported() -> None:
    mixed = [*seen()[:1], *seen(mechanism="NULL")[1:]]
    assert "do not belong to one broker" in judge_ports(mixed)[-1].text


# --------------------------------------------------------------------------------------------------------- measurements


@pytest.mark.parametrize(
    ("seconds", "verdict"), [(0.001, "ok"), (0.9, "ok"), (1.01, "warning"), (4.9, "warning"), (5.0, "wrong")]
)
def test_a_round_trip_is_judged_by_heartbeat_and_lease(seconds: float, verdict: str) -> None:
    found = judge_round_trip(measured(round_trips=[seconds, 0.0001, 90.0]), LIMITS)
    assert one(found).verdict == verdict
    assert (one(found).advice != "") is (verdict != "ok")


def test_a_round_trip_too_slow_for_an_outer_is_a_warning() -> None:
    slow = judge_round_trip(measured(round_trips=[0.5]), Limits(outer_lease_seconds=1.2))
    assert one(slow).verdict == "warning"
    assert "outer" in one(slow).advice


@pytest.mark.parametrize(
    ("ahead", "round_trip", "verdict"),
    [(0.0, 0.1, "ok"), (2.0, 0.1, "ok"), (2.2, 0.1, "warning"), (-60.0, 0.1, "warning"), (3.0, 4.0, "ok")],
)
def test_clock_skew_allows_for_the_round_trip(ahead: float, round_trip: float, verdict: str) -> None:
    assert one(judge_clock(measured(clock_ahead_seconds=ahead, round_trips=[round_trip]))).verdict == verdict


@pytest.mark.parametrize(
    ("bytes_per_second", "verdict"),
    [(100 * MIB, "ok"), (MIB / 7, "ok"), (MIB / 8, "warning"), (MIB / 29, "warning"), (MIB / 31, "wrong")],
)
def test_a_chunk_must_arrive_within_the_timeout(bytes_per_second: float, verdict: str) -> None:
    found = judge_bandwidth(measured(bytes_moved=round(bytes_per_second * 10), seconds_moving=10.0), LIMITS)[0]
    assert found.verdict == verdict
    assert ("broker.chunk_bytes" in found.advice) is (verdict != "ok")


def test_the_advised_chunk_size_is_small_enough() -> None:
    slow = measured(bytes_moved=20_000, seconds_moving=1.0)
    advised = int(judge_bandwidth(slow, LIMITS)[0].advice.split("chunk_bytes to ")[1].split(",")[0])
    better = judge_bandwidth(slow, Limits(chunk_bytes=advised))[0]
    assert better.verdict == "ok"


def test_a_model_that_takes_minutes_to_download_is_a_warning() -> None:
    large = measured(status=status(release="1", num_parameters=10**9), bytes_moved=8 * MIB, seconds_moving=1.0)
    findings = judge_bandwidth(large, LIMITS)
    assert [finding.verdict for finding in findings] == ["ok", "warning"]
    assert "relay" in findings[1].advice


def test_a_small_transfer_gives_a_lower_bound() -> None:
    assert one(judge_bandwidth(measured(bytes_moved=1000, seconds_moving=0.001), LIMITS)).text.startswith("at least")


@pytest.mark.parametrize(
    ("round_trip", "seconds", "fault", "verdict"),
    [
        pytest.param(0.001, 0.2, "", "ok", id="busy machine"),
        pytest.param(0.15, 0.16, "", "ok", id="far link"),
        pytest.param(0.6, 1.3, "", "ok", id="satellite"),
        pytest.param(0.15, 4.0, "", "wrong", id="narrow link"),
        pytest.param(0.6, 10.0, "", "wrong", id="unfinished"),
        pytest.param(0.15, 0.5, "the blob is gone", "wrong", id="failed"),
    ],
)
def test_the_latency_of_a_small_download_is_not_taken_for_a_narrow_link(round_trip, seconds, fault, verdict):
    small = measured(bytes_moved=11_000, seconds_moving=seconds, round_trips=[round_trip], fetch_fault=fault)
    found = one(judge_bandwidth(small, LIMITS))
    assert (found.verdict, "broker.chunk_bytes" in found.advice) == (verdict, verdict != "ok")


def test_a_failed_fetch_is_an_error_but_a_missing_run_is_not() -> None:
    assert one(judge_bandwidth(measured(fetch_fault="none came"), LIMITS)).verdict == "wrong"
    assert one(judge_bandwidth(measured(welcome=None), LIMITS)).verdict == "ok"


@pytest.mark.parametrize(
    ("theirs", "text"), [("1.2.0", "isles 1.2.0 on both sides"), ("1.2.1", "isles 1.2.0 here and 1.2.1 at the broker")]
)
def test_patch_versions_may_differ(theirs: str, text: str) -> None:
    finding = one(judge_versions(measured(status=status(release=theirs)), "1.2.0"))
    assert (finding.verdict, finding.text) == ("ok", text)


@pytest.mark.parametrize(
    ("store", "verdict"),
    [
        (StoreInfo(stored_bytes=1, disk_free_bytes=1000, disk_free_bytes_min=10), "ok"),
        (StoreInfo(stored_bytes=1, disk_free_bytes=9, disk_free_bytes_min=10), "wrong"),
        (StoreInfo(stored_bytes=94, stored_bytes_max=100, disk_free_bytes=1000), "ok"),
        (StoreInfo(stored_bytes=95, stored_bytes_max=100, disk_free_bytes=1000), "wrong"),
    ],
)
def test_a_full_store_is_an_error(store: StoreInfo, verdict: str) -> None:
    assert one(judge_store(status(store=store))).verdict == verdict


def test_local_resources_are_compared_with_the_model_size() -> None:
    machine = LocalMachine("1", memory_free_bytes=10**9, disk_free_bytes=10**12)
    assert [finding.verdict for finding in judge_machine(machine, None)] == ["ok", "ok"]
    findings = judge_machine(machine, status(num_parameters=10**9))
    assert [finding.verdict for finding in findings] == ["warning", "ok"]
    assert judge_machine(LocalMachine("1", None, None), None) == []


def test_a_refusal_is_the_only_error_reported() -> None:
    findings = judge_broker(
        measured(refusal="this key is revoked", round_trips=[0.1]), LocalMachine("1", None, None), 5.0
    )
    assert [finding.check for finding in findings if finding.verdict == "wrong"] == ["answer"]
    assert "this key is revoked" in findings[0].text


def test_broker_alerts_become_warnings() -> None:
    warning = WarningInfo(name="round.alone", text="a round held only us-0", since_unix=1.0)
    troubled = measured(status=status(release="1", warnings=(warning,)), round_trips=[0.1], has_notification=True)
    findings = judge_broker(troubled, LocalMachine("1", None, None), 5.0)
    assert "round.alone" in findings[-1].text
    assert findings[-1].verdict == "warning"


def test_warnings_do_not_make_a_broker_unhealthy() -> None:
    assert is_healthy([Finding("a", "ok", ""), Finding("b", "warning", "")])
    assert not is_healthy([Finding("a", "ok", ""), Finding("b", "wrong", "")])


# -------------------------------------------------------------------------------------------------------------- helpers


def test_the_transport_counts_only_payload_bytes() -> None:
    broker = MemoryBroker()
    client = broker.connect()
    meter = CountingTransport(client)
    client.receive(Arrival(Channel.BULK, b"", b"header", b"12345"))
    client.receive(Arrival(Channel.CONTROL, b"", b"header"))
    assert len(meter.poll(0.0)) == 2
    assert meter.num_bytes == 5


def test_host_inspection_reports_version_and_disk() -> None:
    machine = inspect_host()
    assert machine.version
    assert machine.disk_free_bytes
    assert machine.memory_free_bytes
