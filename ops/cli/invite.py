"""`isles invite`: write one file with which a worker on another machine joins a run."""

import io
import re
import secrets
import socket
import ssl
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shlex import quote
from typing import Final, TextIO

import click

from isles.brokers.settings import BrokerSettings
from isles.brokers.store.urls import IndexUrl
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.keys import DEFAULT_FOLDER, index_option
from isles.ops.launcher.listen import ANY_HOST
from isles.ops.run_dir import RunFolder
from isles.ops.settings import section_models
from isles.proto.auth.key_files import client_key_lines
from isles.proto.auth.keys import CA_BYTES_MAX, Invite
from isles.proto.auth.secret_files import SECRET_MODE, locate_secret, write_secret
from isles.proto.config.loader import resolve, variable_name
from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.ids import is_name
from isles.proto.runtime.private_folders import ignore_file_in_git
from isles.proto.transport.address import Address, WebSocketAddress, is_loopback

TEXT: Final = """Write a secret file with a run's addresses and a new worker key.

Copy it to any number of machines and run `isles worker --invite FILE` there. Name the run by its folder, or by --keys
and --broker. The default is the only `isles up` that is running under ./runs. With --with-relay, the file is for one
machine, on which docker-compose.region.yml runs a relay and workers.
"""
STANDARD_OUTPUT: Final = "-"
REGION_CHARACTERS_MAX: Final = 48
"""Part of the region that goes into a key name, which leaves room for its suffix and a learner's number."""
CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
CA_FILE_BYTES_MAX: Final = 1 << 20
"""Bytes read of --ca-file. A system's whole bundle has a quarter of this."""


def build(name: str) -> click.Command:
    path = click.Path(path_type=Path)
    parameters: list[click.Parameter] = [
        click.Option(["--region"], required=True, metavar="NAME", help="Region of the invited workers."),
        click.Option(["--run-dir"], type=path, metavar="DIR"),
        click.Option(["--host"], metavar="HOST", help="Name or IP address by which they reach this machine."),
        click.Option(["--output", "-o"], metavar="FILE", help="New file, or - for stdout.  [default: REGION.invite]"),
        click.Option(["--name"], metavar="NAME", help="Key name.  [default: REGION and a random suffix]"),
        click.Option(
            ["--keys"], type=path, metavar="DIR", envvar=variable_name("broker.keys"), help="The broker's key folder."
        ),
        click.Option(
            ["--broker"],
            metavar="ADDRESS",
            envvar=variable_name("worker.broker"),
            help="Broker addresses as the workers see them, comma-separated.",
        ),
        click.Option(["--with-relay"], is_flag=True, help="Add a key for the region's own relay under Compose."),
        click.Option(["--relay"], metavar="ADDRESS", help="Address of the region's relay."),
        click.Option(["--relay-name"], metavar="NAME", help="Key name of that relay.  [default: relay-REGION]"),
        click.Option(["--ca-file"], type=path, metavar="FILE", help="Private CA's certificate for wss:// addresses."),
        index_option(),
    ]
    return click.Command(name, callback=_invite, help=TEXT, params=parameters)


def _invite(
    *,
    region: str,
    run_dir: Path | None,
    host: str | None,
    output: str | None,
    name: str | None,
    keys: Path | None,
    broker: str | None,
    with_relay: bool,
    relay: str | None,
    relay_name: str | None,
    ca_file: Path | None,
    index: str | None,
) -> int:
    region = region.lower()
    if not is_name(region):
        raise ConfigError(
            f"--region {region!r:.80} is not a valid name. Use letters, digits and dashes, as in eu-west."
        )
    if relay_name and not relay:
        raise click.UsageError("--relay-name needs --relay with the relay's address.")
    if with_relay and relay:
        raise click.UsageError("--with-relay is for a new relay, and --relay for one that exists. Give only one.")
    if run_dir is None and keys is None and broker is None:
        run_dir = _only_running()
    if run_dir is not None:  # variables may describe another run
        if _is_flag("keys") or _is_flag("index"):
            raise click.UsageError("Pass either a run folder, or --keys and --index.")
        keys, index = RunFolder(run_dir).keys, None
        broker = broker if _is_flag("broker") else _address_of(RunFolder(run_dir), host)
    if not broker:
        raise UsageError(
            "The broker's public address is unknown. Pass --broker HOST:PORT. Under compose, publish its ports with "
            "docker-compose.public.yml."
        )
    folder = KeyFolder(keys or Path(DEFAULT_FOLDER), index)
    folder.broker_public()  # a mistyped folder must not become a new one
    broker, relay = _public(broker, host), _public(relay, None) if relay else None
    invite = Invite(region=region, broker=broker, relay=relay, ca=None if ca_file is None else _read_ca(ca_file))
    name = name or f"{region[:REGION_CHARACTERS_MAX]}-{secrets.token_hex(3)}"
    output = output or f"{region}.invite"
    with _secret_file(output) as file:
        relays, now = [relay_name or f"relay-{region}"] if relay else [], int(time.time())
        key = folder.issue_region(name, now) if with_relay else folder.issue(name, "worker", now, relays=relays)
        file.writelines(f"{line}\n" for line in client_key_lines(key.model_copy(update={"invite": invite})))
    if output != STANDARD_OUTPUT and (kept := locate_secret(Path(output))) != Path(output):
        click.echo(f"note      the disk of {output} ignores chmod, so that file only points to the invite")
        output = str(kept)
    for line in _report(invite, name, output, folder, index if _is_flag("index") else None, with_relay=with_relay):
        click.echo(line, err=output == STANDARD_OUTPUT)
    return 0


def _is_flag(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE


def _only_running() -> Path:
    running = sorted(path.parent for path in Path("runs").glob("*/lock") if RunFolder(path.parent).is_locked())
    if len(running) != 1:
        found = f"Several runs are live: {', '.join(map(str, running))}" if running else "No run is live under ./runs"
        raise UsageError(f"{found}. Pass a run folder, or --keys DIR and --broker HOST:PORT.")
    return running[0]


def _address_of(folder: RunFolder, host: str | None) -> str:
    """Return the address on which a run folder's broker listens, with this machine's name for a wildcard.

    A WebSocket port is preferred, since it is opened for workers that cannot reach the others.
    """
    if not folder.config.exists():
        raise UsageError(f"No run has started in {folder.path}. Check the path, or wait for `isles up` to start it.")
    config = resolve(section_models(has_own_task=True), known=["broker"], file=folder.config)
    broker = config.section("broker", BrokerSettings)
    if broker.websocket_url:
        return broker.websocket_url
    bound = broker.host if broker.websocket_port is None else broker.websocket_host
    if host and is_loopback(bound) and not is_loopback(host):
        flag = "--set broker.websocket_bind=0.0.0.0" if broker.websocket_bind else "--bind 0.0.0.0"
        behind = " Behind a reverse proxy, pass --broker wss://HOST/PATH instead." if broker.websocket_port else ""
        raise UsageError(
            f"The run in {folder.path} listens only on {bound}, so {host} would not answer. Stop it, and resume "
            f"it with `isles up {quote(str(folder.path))} {flag}`.{behind}"
        )
    name = socket.gethostname() if bound in ANY_HOST else bound
    return f"ws://{name}:{broker.websocket_port}" if broker.websocket_port else str(Address(name, *broker.ports))


def _read_ca(path: Path) -> str:
    """Return the certificates of a PEM file, and nothing else that it may hold, such as a private key."""
    try:
        with path.expanduser().open("rb") as file:
            text = file.read(CA_FILE_BYTES_MAX).decode("ascii", errors="ignore").replace("\r", "")
        ca = "".join(f"{block}\n" for block in CERTIFICATE.findall(text))
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=ca)
    except (OSError, ValueError) as error:
        raise UsageError(f"--ca-file {path} gives no certificate ({error}). Pass the CA's PEM file.") from None
    if len(ca) > CA_BYTES_MAX:
        raise UsageError(
            f"--ca-file {path} has {len(ca)} bytes of certificates, and an invite holds {CA_BYTES_MAX}. Pass only the "
            "private CA's certificate; the system's are trusted anyway."
        )
    return ca


def _public(addresses: str, host: str | None) -> str:
    """Validate addresses for use on another machine. `host` replaces their common host."""
    found = Address.parse_all(addresses)
    if host:
        if len({one.host for one in found}) > 1:
            raise UsageError(f"--host cannot replace the different hosts of {addresses}. List them with --broker.")
        literal = f"[{host.strip('[]')}]" if host.count(":") > 1 else host
        try:
            found = tuple(one.with_host(literal) for one in found)
        except ConfigError:
            raise ConfigError(f"--host {host!r:.80} is not a name or IP address. For a port, use --broker.") from None
    if any(one.host in ANY_HOST for one in found):
        raise UsageError(f"Workers cannot connect to {host or addresses}. Pass this machine's address with --host.")
    return ",".join(
        str(one) if isinstance(one, WebSocketAddress) or Address.parse(one.control) != one else one.control
        for one in found
    )


@contextmanager
def _secret_file(output: str) -> Iterator[TextIO]:
    """Create the file before the key, so that a bad path leaves no unused key in the allow-list."""
    if output == STANDARD_OUTPUT:
        yield sys.stdout
        return
    try:
        Path(output).touch(SECRET_MODE, exist_ok=False)
    except FileExistsError:
        raise UsageError(
            f"{output} already exists. One invite serves many machines of its run; for a new one, pass --output FILE."
        ) from None
    except OSError as error:
        raise UsageError(f"Cannot create {output} ({error.strerror}). Choose another --output.") from None
    try:
        yield (text := io.StringIO())
        ignore_file_in_git(Path(output))
        try:
            write_secret(Path(output), text.getvalue())
        except OSError as error:
            raise UsageError(f"Cannot write {output} ({error.strerror}). Choose another --output.") from None
    except BaseException:
        with suppress(OSError):
            Path(output).unlink()
        raise


def _report(
    invite: Invite, name: str, output: str, folder: KeyFolder, index: str | None, *, with_relay: bool
) -> Iterator[str]:
    hosts = {one.host for one in Address.parse_all(invite.broker)}
    file = "FILE" if output == STANDARD_OUTPUT else quote(Path(output).name)
    yield f"wrote     {'an invite' if output == STANDARD_OUTPUT else output} for region {invite.region}; keep it secret"
    yield f"broker    {invite.broker}"
    if all(map(is_loopback, hosts)):
        yield "warning   other machines cannot reach a loopback address without a tunnel"
        yield "          restart the run with --bind 0.0.0.0 (BIND under compose), and invite them again"
        if invite.broker.startswith("ws"):
            yield "          behind a reverse proxy, invite them with --broker wss://HOST/PATH instead"
    elif socket.gethostname() in hosts:
        yield "          if other machines cannot resolve this name, invite them with --host ADDRESS"
    if with_relay:
        yield "next      copy it into a clone on the region's machine, with mode 600 and a name that ends in .invite"
        yield "          there: echo COMPOSE_FILE=docker-compose.region.yml >> .env && docker compose up --build -d"
    else:
        yield f"next      copy it to the new machine and run: isles worker --invite {file}"
        yield f"          to train the next runs too: isles supervise --hold isles worker --invite {file}"
    shared = f" --index {quote(str(IndexUrl.parse(index)))}" if index else ""  # without its password
    yield f"revoke    isles keys revoke {name} --keys {quote(str(folder.path))}{shared}"
