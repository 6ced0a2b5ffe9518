"""Validation of broker address settings."""

from __future__ import annotations

import pytest
from pydantic import TypeAdapter, ValidationError

from isles.proto.errors import ConfigError
from isles.proto.transport.address import Address, BrokerAddress

ADDRESS: TypeAdapter[str] = TypeAdapter(BrokerAddress)


@pytest.mark.parametrize("text", ["tcp://127.0.0.1:7700", "tcp://host:1,2,3", "tcp://[::1]:7700"])
def test_an_address_stays_as_it_was_written(text: str) -> None:
    assert ADDRESS.validate_python(text) == text


@pytest.mark.parametrize(
    "text", ["localhost", "http://host:1", "tcp://host:0", "tcp://host:1,2", "tcp://h:" + "1" * 600]
)
def test_what_is_no_address_is_refused(text: str) -> None:
    with pytest.raises(ValidationError):
        ADDRESS.validate_python(text)


@pytest.mark.parametrize("mark", "._-")
def test_a_host_that_no_socket_takes_is_refused_in_a_sentence(mark: str) -> None:
    with pytest.raises(ConfigError, match=f"the host must start with a letter or digit, not '{mark}'"):
        Address.parse(f"tcp://{mark}home:7700")
