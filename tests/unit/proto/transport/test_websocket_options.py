"""WebSocket addresses, and the choice of a proxy and of certificates for them."""

import os
from pathlib import Path

import pytest

from isles.brokers.settings import BrokerSettings
from isles.proto.errors import ConfigError, unanswered
from isles.proto.transport import websocket_options
from isles.proto.transport.address import Address, WebSocketAddress
from isles.proto.transport.websocket_options import WebSocketOptions, find_proxy

SECURE = WebSocketAddress.parse("wss://broker.example.com/isles")


@pytest.fixture
def environment(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    return lambda **variables: [monkeypatch.setenv(*pair) for pair in variables.items()]


@pytest.mark.parametrize(
    ("text", "bulk"),
    [
        ("wss://example.com", "wss://example.com:443/bulk"),
        ("ws://example.com/", "ws://example.com:80/bulk"),
        (" WSS://[::1]:8443/a/b-1/\r\n", "wss://[::1]:8443/a/b-1/bulk"),
    ],
)
def test_a_channel_is_the_last_segment_of_the_url(text, bulk):
    [address] = Address.parse_all(text)
    assert address.of("bulk") == bulk


def test_a_list_mixes_schemes_and_drops_repeats():
    found = Address.parse_all("a:1,2,3,wss://b/x, ws://c:81,10.0.0.2:7,wss://b:443/x/")
    assert list(map(str, found)) == ["tcp://a:1,2,3", "wss://b/x", "ws://c:81", "tcp://10.0.0.2:7,8,9"]


@pytest.mark.parametrize("text", ["wss://", "ws://a:0", "ws://a:70000", "wss://a/b?c", "wss://a/b c", "https://a/b"])
def test_an_invalid_url_is_refused_with_the_valid_form(text):
    with pytest.raises(ConfigError, match="wss://HOST"):
        Address.parse_all(text)


def test_a_password_in_an_address_is_refused_and_not_repeated():
    with pytest.raises(ConfigError, match=r"^A broker address cannot contain a user or password"):
        Address.parse_all("wss://me:hunter2@a/b")


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "None"),
        ({"HTTP_PROXY": "p:1"}, "None"),
        ({"HTTPS_PROXY": "p:1", "ALL_PROXY": "q:2"}, "http://p:1 (HTTPS_PROXY)"),
        ({"HTTPS_PROXY": "p:1", "https_proxy": "https://me:hunter2@q/"}, "https://q:443 (https_proxy)"),
        ({"HTTPS_PROXY": "", "all_proxy": "socks://[::1]"}, "socks5h://[::1]:1080 (all_proxy)"),
    ],
)
def test_proxy_variables_have_the_usual_precedence(environment, variables, expected):
    environment(**variables)
    proxy = find_proxy(SECURE)
    assert str(proxy) == expected
    assert "hunter2" not in repr(proxy)


@pytest.mark.parametrize(
    ("no_proxy", "address", "is_exempt"),
    [
        ("*", "wss://a.example.com", True),
        ("x, .Example.com", "wss://a.example.com", True),
        ("*.example.com", "ws://a.example.com", True),
        ("ample.com", "wss://a.example.com", False),
        ("example.com:443", "wss://example.com", True),
        ("example.com:80", "wss://example.com", False),
        ("10.0.0.0/8", "ws://10.1.2.3:7703", True),
        ("10.0.0.0/8", "ws://11.1.2.3:7703", False),
        ("::1", "ws://[::1]", True),
    ],
)
def test_no_proxy_matches_domains_ports_and_networks(environment, no_proxy, address, is_exempt):
    environment(HTTPS_PROXY="p:1", NO_PROXY=no_proxy)
    assert (find_proxy(WebSocketAddress.parse(address)) is None) == is_exempt


@pytest.mark.parametrize(
    "value", ["ftp://me:hunter2@p", "me:hunter2/x@p:1", "me:12#hunter2@p", "http://[hunter2", "me:hunter2%ab@p"]
)
def test_an_invalid_proxy_is_named_without_its_value(environment, value):
    environment(HTTPS_PROXY=value)
    with pytest.raises(ConfigError, match=r"^HTTPS_PROXY is not a valid proxy") as found:
        find_proxy(SECURE)
    assert "hunter2" not in str(found.value)
    assert found.value.__context__ is None


def test_unusable_certificates_fail_at_once(environment, tmp_path):
    with pytest.raises(ConfigError, match="from the invite's `ca`"):
        WebSocketOptions.of(SECURE, "not PEM")
    environment(SSL_CERT_FILE=str(tmp_path / "missing.pem"))
    with pytest.raises(ConfigError, match=r"SSL_CERT_FILE = .*missing.pem"):
        WebSocketOptions.of(SECURE)


@pytest.mark.parametrize("library", ["websockets", "python_socks"])
def test_a_missing_library_names_the_extra(environment, monkeypatch, library):
    environment(ALL_PROXY="socks5://p")
    monkeypatch.setattr("isles.proto.runtime.extras.find_spec", lambda name: None if name == library else name)
    with pytest.raises(ConfigError, match=rf"needs {library}.*\[websocket\]"):
        WebSocketOptions.of(SECURE)


def test_a_timeout_at_a_websocket_address_does_not_speak_of_three_ports():
    assert "its WebSocket port is reachable" in str(unanswered(SECURE, 1))


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"websocket_port": 80}, "requires keys, even on loopback"),
        ({"websocket_port": 80, "upstream": "a:1"}, "requires keys"),
        ({"websocket_port": 7701, "keys": "k"}, "one of the three ZeroMQ ports"),
        ({"websocket_url": "wss://a", "keys": "k"}, "websocket_port is not"),
        ({"websocket_port": 80, "websocket_url": "a:443", "keys": "k"}, "is a TCP address"),
    ],
)
def test_the_settings_of_the_port_are_checked(settings, text):
    with pytest.raises(ValueError, match=text):
        BrokerSettings(**settings)


@pytest.mark.parametrize("version", ["9.1", "15.0.1", "17.3"])
def test_an_old_library_names_the_extra(environment, monkeypatch, version):
    monkeypatch.setattr(websocket_options.metadata, "version", lambda _: version)
    with pytest.raises(ConfigError, match=rf"or newer, but {version} is installed.*\[websocket\]"):
        WebSocketOptions.of(SECURE)


def test_the_oldest_accepted_library_is_that_of_the_extra():
    project = (Path(__file__).parents[4] / "pyproject.toml").read_text()
    assert '"websockets>={}.{},'.format(*websocket_options.WEBSOCKETS_MIN) in project
