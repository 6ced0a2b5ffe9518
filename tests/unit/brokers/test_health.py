"""The HTTP health probe."""

import pytest

from isles.brokers.health import serve_health
from isles.proto.errors import ConfigError
from support.broker_pair import probe
from support.ports import free_ports


@pytest.mark.parametrize(("role", "status"), [("active", 200), ("standby", 503)])
def test_both_roles_are_healthy_and_one_is_active(role, status, capsys):
    port = free_ports(4)[0]
    with serve_health("127.0.0.1", port, lambda: role == "active"):
        assert probe(port, "/healthz") == (200, role)
        assert probe(port, "/active") == (status, role)
        assert probe(port, "/other")[0] == 404
        with pytest.raises(ConfigError, match="another --health-port"), serve_health("127.0.0.1", port, bool):
            pass
    assert not capsys.readouterr().err


def test_a_stalled_broker_fails_both_probes():
    port = free_ports(4)[0]
    with serve_health("127.0.0.1", port, lambda: True, lambda: True):
        assert [probe(port, path) for path in ("/healthz", "/active")] == [(503, "stalled")] * 2
