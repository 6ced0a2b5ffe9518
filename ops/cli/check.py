"""`isles check`: verify a run's guarantees from its store and logs."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from isles.ops.cli.history import broker_endpoint, history_options
from isles.proto.errors import UsageError
lazy from isles.brokers.store.places import Place
lazy from isles.brokers.store.urls import IndexUrl
lazy from isles.ops.audit.collect import collect_evidence
lazy from isles.ops.audit.invariants import check as check_invariants
lazy from isles.ops.audit.invariants import has_passed
lazy from isles.ops.audit.lost_blobs import check_bucket
lazy from isles.ops.chaos.report import REPORT_NAME, digests_in, findings_as_json, render_findings
lazy from isles.ops.format import show
lazy from isles.ops.monitor.log_file import LINE_BYTES_MAX, LogFile
lazy from isles.ops.monitor.logs import Line, parse

EXIT_CHECK_FAILED: Final = 1

TEXT: Final = """Check that a run lost no work.

RUN is a run folder, store folder or index URL, running or stopped. Checks that versions are contiguous, epochs and
workers never go back, every accepted contribution is merged once, rejected or pending, tokens and restarts add up, and
the history replays bit for bit. An index URL is also compared with its bucket. A live run is checked at one instant,
and checks that need its end are listed. Exits with 1 if a check fails.

Workers log every applied version only with --log-level debug. For a store or broker, pass the logs with --log: `docker
compose logs --no-log-prefix | docker compose exec -T broker isles check --log - --broker ADDRESS`.
"""


def build(name: str) -> click.Command:

    @click.command(name, help=TEXT)
    @click.option("--replay/--no-replay", "has_replay", default=True, help="Replay the version history (the default).")
    @click.option(
        "--log",
        type=click.Path(path_type=Path, allow_dash=True),
        metavar="FILE",
        help="Combined log of all processes; - reads standard input.",
    )
    @click.option("--json", "is_json", is_flag=True, help="Print one JSON object instead of a table.")
    def check(
        run: Place | None,
        broker: str | None,
        key: Path | None,
        timeout: float,
        has_replay: bool,
        log: Path | None,
        is_json: bool,
    ) -> int:
        lines = None if log is None else read_lines(log)
        damaged = digests_in(run / REPORT_NAME) if isinstance(run, Path) else []
        endpoint = broker_endpoint(broker, key)
        with collect_evidence(
            run, endpoint, timeout, key=key, damaged_on_purpose=damaged, has_replay=has_replay, lines=lines
        ) as evidence:
            findings = check_invariants(evidence)
        if isinstance(run, IndexUrl):
            findings.append(check_bucket(run))
        if is_json:
            found = {"is_kept": has_passed(findings), "is_going_on": evidence.is_going_on}
            click.echo(json.dumps({**found, "findings": findings_as_json(findings)}, indent=2))
        else:
            show(render_findings(findings))
        return 0 if has_passed(findings) else EXIT_CHECK_FAILED

    return history_options(check)


def read_lines(log: Path) -> Iterator[Line]:
    """Parse a log and its rotated parts, skipping lines from other programs. Raises UsageError if it is unreadable."""
    try:
        with click.open_file(str(log), "rb") as file:
            texts = LogFile(log).new_lines(is_last=True) if log.is_file() else file
            yield from filter(None, (parse(text) for text in texts if len(text) <= LINE_BYTES_MAX))
    except OSError as error:
        raise UsageError(f"the log {log} cannot be read ({error.strerror or error})") from error
