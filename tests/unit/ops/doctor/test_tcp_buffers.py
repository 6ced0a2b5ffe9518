"""`isles doctor` says when the kernel's TCP buffers limit a link."""

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.ops.doctor.findings import LocalMachine, judge_broker
from isles.ops.doctor.link import LinkMeasurements
from isles.ops.doctor.tcp_buffers import read_congestion_control, read_tcp_buffers
from isles.proto.messages import Status

DEFAULTS = {"net.ipv4.tcp_rmem": (4096, 131072, 6 << 20), "net.ipv4.tcp_wmem": (4096, 16384, 4 << 20)}
RAISED = dict.fromkeys(DEFAULTS, (4096, 16384, 128 << 20))


def judge(buffers, round_trip, num_bytes=0, seconds=0.0):
    limits = RoutingSettings().limits
    status = Status(run="demo", broker_incarnation="ab" * 8, uptime_seconds=1, progress=0, limits=limits)
    measured = LinkMeasurements(status, round_trips=[round_trip], bytes_moved=num_bytes, seconds_moving=seconds)
    findings = judge_broker(measured, LocalMachine("1", None, None, buffers), 5.0)
    return [finding for finding in findings if finding.check == "tcp buffers"]


@pytest.mark.parametrize(
    ("buffers", "link", "verdicts"),
    [
        pytest.param(DEFAULTS, (0.08,), ["warning"], id="rate unknown"),
        pytest.param(DEFAULTS, (0.08, 300e6, 10), ["warning"], id="at the limit"),
        pytest.param(DEFAULTS, (0.01, 1e9, 4), ["warning"], id="at a high limit"),
        pytest.param(DEFAULTS, (0.08, 4e6, 0.8), ["warning"], id="ended in slow start"),
        pytest.param(DEFAULTS, (0.08, 25e6, 10), ["ok"], id="slow link"),
        pytest.param(DEFAULTS, (0.001,), [], id="short link"),
        pytest.param(RAISED, (0.08,), ["ok"], id="raised"),
        pytest.param({}, (0.08,), [], id="not Linux"),
    ],
)
def test_buffers_are_a_warning_only_where_they_can_be_the_limit(buffers, link, verdicts):
    assert [finding.verdict for finding in judge(buffers, *link)] == verdicts


def test_the_advice_names_a_relay_and_a_sysctl_that_lowers_nothing(tmp_path):
    assert read_tcp_buffers(tmp_path) == {}
    (tmp_path / "tcp_rmem").write_text("4096\t87380\t500000000\n")
    (tmp_path / "tcp_wmem").write_text("4096\t16384\t4194304\n")
    [finding] = judge(read_tcp_buffers(tmp_path), 0.08)
    assert 'net.ipv4.tcp_rmem="4096 87380 500000000" net.ipv4.tcp_wmem="4096 16384 134217728"' in finding.advice
    assert "broker.upstream_connections" in finding.advice


@pytest.mark.parametrize(
    ("name", "round_trip", "advises"), [("cubic", 0.08, True), ("cubic", 0.001, False), ("bbr", 0.08, False)]
)
def test_the_congestion_control_is_named(tmp_path, name, round_trip, advises):
    assert read_congestion_control(tmp_path) is None
    (tmp_path / "tcp_congestion_control").write_text(f"{name}\n")
    status = Status(run="demo", broker_incarnation="ab" * 8, uptime_seconds=1, progress=0)
    machine = LocalMachine("1", None, None, None, read_congestion_control(tmp_path))
    findings = judge_broker(LinkMeasurements(status, round_trips=[round_trip]), machine, 5.0)
    [text] = [one.text for one in findings if one.check == "congestion"]
    assert f"uses {name}" in text
    assert ("tcp_congestion_control=bbr" in text) is advises
