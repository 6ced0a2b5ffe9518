"""`isles unquarantine`: end a learner's quarantine early."""

from pathlib import Path

import click

from isles.ops.cli.options import Timeout
from isles.ops.monitor.client import find_endpoint, key_option
from isles.proto.errors import UsageError
from isles.proto.runtime.advice import advised
from isles.proto.transport.address import DEFAULT_BROKER
lazy from isles.ops.admin.quarantine import end_quarantine
lazy from isles.proto.run.ids import is_name


def build(name: str) -> click.Command:

    @click.command(name)
    @click.argument("learner", metavar="LEARNER")
    @click.option("--broker", default=None, metavar="ADDRESS", help=f"Broker address.  [default: {DEFAULT_BROKER}]")
    @click.option(
        "--run-dir",
        default=None,
        type=click.Path(path_type=Path),
        metavar="DIR",
        help="Use the broker of the `isles up` running there.",
    )
    @click.option(
        "--timeout", default=5.0, type=Timeout(), show_default=True, metavar="SECONDS", help="How long to wait."
    )
    def unquarantine(learner: str, broker: str | None, key: Path | None, run_dir: Path | None, timeout: float) -> int:
        """Accept contributions from a quarantined LEARNER again.

        The broker quarantines a worker for `broker.quarantine_seconds` after `broker.quarantine_rejections`
        consecutive rejections. Fix the cause first: see the worker's last error or the log event `learner.quarantined`.
        """
        if not is_name(learner):
            raise UsageError(f"{learner!r:.80} is not a valid worker ID. {advised('status')} lists the workers.")
        end_quarantine(find_endpoint(broker, key, run_dir), learner, timeout)
        click.echo(f"worker {learner} is no longer quarantined; restart it if it has exited")
        return 0

    unquarantine.params.insert(2, key_option())
    return unquarantine
