"""`isles up` with workers on other machines."""

import socket

import pytest

from isles.brokers.settings import BrokerSettings
from isles.ops.launcher.listen import broker_address
from isles.ops.launcher.restart_policy import ChildExited, Observed, RestartPolicy
from isles.ops.run_dir import choose_address
from isles.ops.settings import section_models
from isles.proto.config.loader import resolve
from isles.proto.errors import UsageError


def test_a_taken_port_moves_a_private_broker_but_never_a_public_one():
    previous = choose_address("")
    private = BrokerSettings(port=previous.control_port)
    public = BrokerSettings(port=previous.control_port, bind="tcp://0.0.0.0", keys="keys")
    with socket.create_server(("127.0.0.1", previous.bulk_port)):
        assert broker_address(private, str(previous), has_port=False) != previous
        with pytest.raises(UsageError, match="existing invites"):
            broker_address(public, str(previous), has_port=False)


def test_a_run_that_returns_to_loopback_forgets_its_public_host():
    previous = f"public.test:{choose_address('').control_port}"
    assert broker_address(BrokerSettings(), previous, has_port=False).host == "127.0.0.1"


@pytest.mark.parametrize("has_script", [False, True])
@pytest.mark.parametrize(("is_live", "seconds"), [(False, 2), (True, 5)])
def test_a_finished_run_waits_for_invited_workers_up_to_the_drain_time(has_script, is_live, seconds):
    children = [("broker", "broker"), ("us-0", "worker")]
    policy = RestartPolicy.of(children, drain_seconds=4, stall_seconds=0, has_script=has_script)
    policy.start(0)
    policy.handle(Observed(1.0, 9, 1, {"us-0": False, "guest": True}), 1)
    policy.handle(ChildExited("us-0", 0), 1)
    assert policy.status is None
    assert "guest" in policy.awaited
    policy.handle(Observed(1.0, 9, seconds, {"us-0": False, "guest": is_live}), seconds)
    assert policy.status == "finished"


def test_the_dashboard_token_is_not_stored_with_the_settings():
    assert "hunter2" not in resolve(section_models(), environment={"ISLES_DASHBOARD__TOKEN": "hunter2"}).to_toml()
