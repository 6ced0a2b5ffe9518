"""Validation of broker address settings."""

import pytest
from pydantic import TypeAdapter, ValidationError

from isles.proto.errors import ConfigError
from isles.proto.transport.address import Address, BrokerAddress

ADDRESS: TypeAdapter[str] = TypeAdapter(BrokerAddress)


@pytest.mark.parametrize("text", ["tcp://127.0.0.1:7700", "tcp://host:1,2,3", "tcp://[::1]:7700"])
def test_a_valid_address_is_unchanged(text: str) -> None:
    assert ADDRESS.validate_python(text) == text


@pytest.mark.parametrize(
    "text", ["localhost", "http://host:1", "tcp://host:0", "tcp://host:1,2", "tcp://h:" + "1" * 600]
)
def test_an_invalid_address_is_refused(text: str) -> None:
    with pytest.raises(ValidationError):
        ADDRESS.validate_python(text)


@pytest.mark.parametrize("mark", "._-")
def test_an_invalid_host_is_explained(mark: str) -> None:
    with pytest.raises(ConfigError, match=f"the host must start with a letter or digit, not '{mark}'"):
        Address.parse(f"tcp://{mark}home:7700")


@pytest.mark.parametrize(
    "text",
    [
        "a:1,10.0.0.2:7,[::1]:4",
        "tcp://a:1,2,3,10.0.0.2:7,8,9,tcp://[::1]:4,5,6",
        " a:1,2,3 , 10.0.0.2:7, a:1, [::1]:4,\r\n",
    ],
)
def test_commas_separate_addresses_as_well_as_ports(text):
    expected = Address("a", 1, 2, 3), Address("10.0.0.2", 7, 8, 9), Address("[::1]", 4, 5, 6)
    assert Address.parse_all(ADDRESS.validate_python(text)) == expected


@pytest.mark.parametrize(("text", "wrong"), [("a:1,b", "b"), ("a,b:1", "a"), ("a:1,2,b:1", "a:1,2"), (",", ",")])
def test_the_invalid_address_of_a_list_is_named(text, wrong):
    with pytest.raises(ConfigError, match=f"^'{wrong}' is not a valid broker address"):
        Address.parse_all(text)
