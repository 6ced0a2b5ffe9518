"""The broker's health check in docker-compose.yml, against a real probe."""

import shlex
import subprocess
import sys

import pytest
import yaml

from isles.brokers.health import serve_health
from isles.ops.compose.flags import parse_flags
from support.ports import free_ports
from support.wait import WAIT_SECONDS

VARIABLE = "ISLES_BROKER__HEALTH_PORT"


@pytest.fixture
def services(pytestconfig):
    return yaml.safe_load((pytestconfig.rootpath / "docker-compose.yml").read_text())["services"]


@pytest.mark.parametrize("is_stalled", [False, True])
def test_the_check_loads_isles_only_if_the_probe_fails(services, is_stalled):
    broker, port = services["broker"], free_ports(1)[0]
    check = broker["healthcheck"]["test"][1].replace(broker["environment"][VARIABLE], str(port))
    script = "isles() { return 9; }; " + check.replace("python", shlex.quote(sys.executable))
    with serve_health("127.0.0.1", port, lambda: True, lambda: is_stalled):
        done = subprocess.run(["sh", "-c", script], capture_output=True, timeout=WAIT_SECONDS, check=False)
    assert done.returncode == (9 if is_stalled else 0)


def test_flags_still_choose_the_health_port(services, monkeypatch):
    monkeypatch.setenv(VARIABLE, services["keys"]["environment"][VARIABLE])
    variables = services["broker"]["environment"]
    parse_flags("--set broker.health_port=80", {"us": 1}).share_of("broker").apply(variables)
    assert variables[VARIABLE] == "80"
