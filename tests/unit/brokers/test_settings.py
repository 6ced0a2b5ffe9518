"""Inconsistent broker settings are refused with a remedy."""

from pathlib import Path

import pytest
from pydantic import ValidationError

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.settings import BrokerSettings
from isles.ops.cli.main import run


def test_the_defaults_are_consistent() -> None:
    settings = BrokerSettings()
    assert (settings.host, settings.ports) == ("127.0.0.1", (7700, 7701, 7702))
    assert BrokerSettings(port=0).ports == (0, 0, 0)


@pytest.mark.parametrize("bind", ["tcp://0.0.0.0", "tcp://192.168.1.5", "tcp://broker", "tcp://[::]", "tcp://*"])
def test_a_public_address_needs_keys(bind: str) -> None:
    with pytest.raises(ValidationError, match=r"there are no keys|pattern"):
        BrokerSettings(bind=bind)


@pytest.mark.parametrize("bind", ["tcp://127.0.0.1", "tcp://localhost", "tcp://[::1]", "tcp://127.9.9.9"])
def test_loopback_needs_no_keys(bind: str) -> None:
    assert BrokerSettings(bind=bind).bind == bind


def test_with_keys_any_address_is_accepted() -> None:
    assert BrokerSettings(bind="tcp://0.0.0.0", keys=Path("keys")).host == "0.0.0.0"


def test_a_public_relay_needs_a_key() -> None:
    with pytest.raises(ValidationError, match="role relay"):
        BrokerSettings(bind="tcp://0.0.0.0", upstream="tcp://home:7700")
    settings = BrokerSettings(bind="tcp://0.0.0.0", upstream="tcp://home:7700", upstream_key=Path("relay-us.key"))
    assert (settings.ack, settings.upstream_connections) == ("home", 1)


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        ({"upstream_key": Path("relay-us.key")}, "upstream is not set"),
        ({"upstream": "tcp://home:7700", "keys": Path("keys")}, "upstream_key"),
        ({"upstream": "home"}, "tcp://HOST:PORT"),
    ],
)
def test_a_broker_is_either_a_home_broker_or_a_relay(fields: dict[str, object], remedy: str) -> None:
    with pytest.raises(ValidationError, match=remedy):
        BrokerSettings(**fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        ({"heartbeat_seconds": 5.0}, "raise the first or lower the second"),
        ({"session_idle_seconds": 5.0}, "raise the first"),
        ({"blob_bytes_max": 2**40, "open_bytes_per_client_max": 2**33}, "raise the first or lower the second"),
        ({"flight_bytes_max": 1 << 20}, "raise flight_bytes_max"),
    ],
)
def test_contradictory_settings_are_refused_with_a_remedy(fields: dict[str, float], remedy: str) -> None:
    with pytest.raises(ValidationError, match=remedy):
        RoutingSettings(**fields)  # type: ignore[arg-type]


def test_an_unknown_key_is_refused() -> None:
    with pytest.raises(ValidationError, match="Extra inputs"):
        BrokerSettings(colour="red")  # type: ignore[call-arg]


def test_every_setting_is_explained() -> None:
    assert [name for name, field in BrokerSettings.model_fields.items() if not field.description] == []


INDEX = "postgresql://me:hunter2@db.invalid/runs"


@pytest.mark.parametrize("index", [INDEX, "postgresql://me@db.invalid/runs?password=hunter2"])
def test_logged_settings_have_no_password(index):
    settings = BrokerSettings(index=index, blobs="s3://bucket")
    assert settings.index == index
    assert settings.model_dump(mode="json")["index"] == "postgresql://me@db.invalid/runs"
    assert "hunter2" not in repr(settings)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--index", INDEX], "Set both or neither"),
        (["--index", "s3://bucket", "--blobs", INDEX], "index URL is not of the form"),
        (["--index", INDEX, "--blobs", "s3://id:hunter2@bucket"], "AWS_ACCESS_KEY_ID"),
        (["--set", "broker.index=me:hunter2@db.invalid", "--blobs", "s3://bucket"], "index URL is not of the form"),
        (["--set", f"broker.indx={INDEX}"], "did you mean index"),
        (["--index", INDEX, "--upstream", "home.invalid:1"], "only for a home broker"),
        (["--store", INDEX], "must be a folder"),
        ([INDEX], "unexpected extra argument"),
    ],
)
def test_a_mistake_with_a_url_is_explained_without_its_password(arguments, text, capsys):
    assert run(["broker", *arguments]) == 2
    error = capsys.readouterr().err
    assert text in error
    assert "hunter2" not in error
