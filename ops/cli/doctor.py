"""`isles doctor`: diagnose the connection to a broker, or a GPU, and suggest fixes."""

import json
import shutil
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click
lazy from rich.text import Text

from isles import __version__
from isles.ops.cli.options import Timeout
from isles.ops.monitor.client import find_endpoint, key_option
from isles.proto.errors import ConfigError
from isles.proto.runtime.advice import advised
from isles.proto.runtime.extras import require
from isles.proto.transport.address import DEFAULT_BROKER, Address, AnyAddress, WebSocketAddress
lazy from isles.ops.doctor.device import examine_device
lazy from isles.ops.doctor.findings import (
    Finding,
    LocalMachine,
    is_healthy,
    judge_broker,
    judge_machine,
    judge_name,
    judge_ports,
)
lazy from isles.ops.doctor.link import LinkMeasurements, LinkProbe
lazy from isles.ops.doctor.ports import probe_ports, resolve
lazy from isles.ops.doctor.tcp_buffers import read_congestion_control, read_tcp_buffers
lazy from isles.ops.doctor.training import examine_training
lazy from isles.ops.doctor.websocket import check_hops
lazy from isles.ops.format import counted, make_console, make_table
lazy from isles.proto.auth.key_files import read_client_key, read_invite
lazy from isles.proto.auth.keys import ClientKey
lazy from isles.proto.runtime.resources import free_memory
lazy from isles.proto.transport.dial import dial_with_key
lazy from isles.proto.transport.websocket_options import WebSocketOptions
lazy from isles.workers.learner.devices.selection import choose_device
lazy from isles.workers.learner.settings import parse_device

EXIT_CHECK_FAILED: Final = 1
COLOURS: Final = {"ok": "green", "warning": "yellow", "wrong": "bold red"}


def build(name: str) -> click.Command:

    @click.command(name)
    @click.option("--broker", default=None, metavar="ADDRESS", help=f"Broker address.  [default: {DEFAULT_BROKER}]")
    @click.option(
        "--relay",
        default=None,
        metavar="ADDRESS",
        help="Check this relay instead. The key file must list it.",
    )
    @click.option(
        "--invite",
        default=None,
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="Check the broker of this invite, with its key.",
    )
    @click.option(
        "--run-dir",
        default=None,
        type=click.Path(path_type=Path),
        metavar="DIR",
        help="Check the broker of the `isles up` running there.",
    )
    @click.option(
        "--timeout",
        default=5.0,
        type=Timeout(),
        show_default=True,
        metavar="SECONDS",
        help="Time to wait for each reply.",
    )
    @click.option("--device", default=None, metavar="DEVICE", help="Check this device instead: cuda, cuda:N, mps, cpu.")
    @click.option("--json", "is_json", is_flag=True, help="Print one JSON object instead of a table.")
    def doctor(
        broker: str | None,
        key: Path | None,
        relay: str | None,
        invite: Path | None,
        run_dir: Path | None,
        timeout: float,
        device: str | None,
        is_json: bool,
    ) -> int:
        """Diagnose the connection to a broker, directly or through a relay, and suggest fixes.

        Resolves the host, connects to its three ports, authenticates, measures latency, clock offset and bandwidth,
        compares versions, and checks memory and disk space here and at the broker's store. Checks that depend on a
        failed one are skipped. For a ws:// or wss:// address, it checks the proxy, the server, TLS and the upgrade.

        With --device it needs no broker: it runs a worker's copies between GPU and host, and verifies every value.
        It then tries Triton, and trains a tiny model with a forked DataLoader, in each precision, in 4 bits, through a
        kill, and on two ranks if there are two GPUs. That takes a few minutes.

        Exits with 1 if a check fails.
        """
        if invite is not None:
            if (run_dir, device) != (None, None):
                raise click.UsageError("--invite cannot be combined with --run-dir or --device")
            key, addresses = invite, read_invite(invite).broker
            broker = broker or (None if relay else addresses)
        if device is not None:
            if (broker, relay, run_dir) != (None, None, None):
                raise click.UsageError("--device cannot be combined with --broker, --relay or --run-dir")
            return _check_device(device, is_json=is_json)
        if relay is not None and (broker is not None or run_dir is not None):
            raise click.UsageError("--relay cannot be combined with --broker or --run-dir")
        endpoint = find_endpoint(relay or broker, key, run_dir)
        found, client_key = Address.parse_all(endpoint.address), _read_key(endpoint.key)
        findings, measured = examine_active(found, client_key, timeout, is_relay=relay is not None)
        if is_json:
            click.echo(json.dumps(as_json(endpoint.address, findings, measured), indent=2))
        else:
            _print(f"the {'relay' if relay else 'broker'} at {endpoint.address}", findings)
        return 0 if is_healthy(findings) else EXIT_CHECK_FAILED

    doctor.params.insert(1, key_option("Key file. An operator or outer key allows the most checks."))
    return doctor


def examine_active(
    addresses: tuple[AnyAddress, ...], key: ClientKey | None, timeout_seconds: float, *, is_relay: bool
) -> tuple[list[Finding], LinkMeasurements | None]:
    """Examine the first broker that listens, which a standby does not. If none does, return the findings for all."""
    failures: list[Finding] = []
    for address in addresses:
        findings, measured = examine(address, key, timeout_seconds, is_relay=is_relay)
        if measured is not None:
            return findings, measured
        failures += findings
    return failures, None


def _check_device(name: str, *, is_json: bool) -> int:
    try:
        name = parse_device(name)
    except ValueError as error:
        raise click.UsageError(f"--device {name!r:.40}: {error}") from error
    require("torch")
    try:
        device = choose_device(name)
    except ConfigError as error:
        findings = [Finding("device", "wrong", str(error))]
    else:
        name, findings = str(device), examine_device(device)
        findings += examine_training(device, lambda check: click.echo(f"checking: {check}", err=True))
    if is_json:
        found = [asdict(finding) for finding in findings]
        click.echo(json.dumps({"device": name, "is_well": is_healthy(findings), "findings": found}, indent=2))
    else:
        _print(f"the device {name}", findings)
    return 0 if is_healthy(findings) else EXIT_CHECK_FAILED


def examine(
    address: AnyAddress, key: ClientKey | None, timeout_seconds: float, *, is_relay: bool = False
) -> tuple[list[Finding], LinkMeasurements | None]:
    """Run all checks and return the findings, plus the link measurements if the ports were reachable.

    `is_relay` says that `address` belongs to a relay. Raises only for an invalid key.
    """
    transport_key = key.for_relay() if key is not None and is_relay else key
    place = inspect_host()
    if isinstance(address, WebSocketAddress):
        findings = _examine_hops(address, key, timeout_seconds)
    else:
        findings = _examine_ports(address, timeout_seconds)
    if not is_healthy(findings):
        return [*findings, *judge_machine(place, None)], None
    transport = dial_with_key(str(address), transport_key)
    measured = LinkProbe(transport, timeout_seconds, key=key, is_relay=is_relay).measure()
    findings += judge_broker(measured, place, timeout_seconds, is_relay=is_relay)
    return [*findings, *judge_machine(place, measured.status)], measured


def _examine_ports(address: Address, timeout_seconds: float) -> list[Finding]:
    resolved = resolve(address.host, timeout_seconds)
    findings = [judge_name(address.host, resolved)]
    if resolved.addresses:
        findings += judge_ports(probe_ports(address, resolved.addresses, timeout_seconds))
    return findings


def _examine_hops(address: WebSocketAddress, key: ClientKey | None, timeout_seconds: float) -> list[Finding]:
    try:
        options = WebSocketOptions.of(address, key.invite.ca if key is not None and key.invite is not None else None)
    except ConfigError as error:
        return [Finding("setup", "wrong", str(error))]
    findings = check_hops(options, timeout_seconds)
    if key is None:
        advice = f"pass --key FILE with an invite, or a key from {advised('keys', 'new')}"
        findings.append(Finding("key", "wrong", "a WebSocket port always asks for a key, and none was given", advice))
    return findings


def inspect_host() -> LocalMachine:
    """Read this host's isles version, free memory and free disk space, where available."""
    disk = None
    with suppress(OSError):
        disk = shutil.disk_usage(Path.cwd()).free
    return LocalMachine(__version__, free_memory().available, disk, read_tcp_buffers(), read_congestion_control())


def _read_key(path: Path | None) -> ClientKey | None:
    if path is None:
        return None
    return read_client_key(path)


def as_json(broker: str, findings: list[Finding], measured: LinkMeasurements | None) -> dict[str, Any]:
    """Convert findings and measurements to JSON values, with times in seconds."""
    measures = {
        "round_trip_seconds": None if measured is None else measured.round_trip,
        "clock_ahead_seconds": None if measured is None else measured.clock_ahead_seconds,
        "bytes_moved": 0 if measured is None else measured.bytes_moved,
        "bytes_per_second": None if measured is None else measured.bytes_per_second,
    }
    found = [asdict(finding) for finding in findings]
    return {"broker": broker, "is_well": is_healthy(findings), "findings": found, "measures": measures}


def _print(title: str, findings: list[Finding]) -> None:
    table = make_table(("check", ""), ())
    table.add_column("result and suggested fix")
    for finding in findings:
        text = Text(finding.text)
        if finding.advice:
            text.append(f"\n{finding.advice}", style="yellow")
        table.add_row(finding.check, Text(finding.verdict, style=COLOURS[finding.verdict]), text)
    num_wrong = sum(finding.verdict == "wrong" for finding in findings)
    num_warnings = sum(finding.verdict == "warning" for finding in findings)
    end = (
        "nothing is wrong"
        if not num_wrong
        else f"{counted(num_wrong, 'thing')} {'is' if num_wrong == 1 else 'are'} wrong"
    )
    console = make_console()
    console.print(Text(title, style="bold"))
    console.print(table)
    console.print(Text(f"{end}, {counted(num_warnings, 'warning')}"))
