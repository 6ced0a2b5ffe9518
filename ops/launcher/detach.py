"""`isles up --detach`: run the launcher in a session of its own, and show its output until the broker listens."""

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from shlex import quote
from typing import Final

import click

from isles.ops.follow.hints import typed_command
from isles.ops.launcher.terminal import DETACHED_VARIABLE
from isles.ops.monitor.log_file import LogFile
from isles.ops.processes.child_process import isles_command
from isles.ops.run_dir import RunFolder

POLL_SECONDS: Final = 0.1


def detach(folder: RunFolder, arguments: Sequence[str]) -> int:
    """Start `isles up` with these arguments. Return 0 once its broker listens, or its exit code if it ends before.

    The wait has no limit, because preparing the data may take hours. The run does not depend on it.
    """
    with folder:  # refuses a folder that is in use, or is no run folder
        folder.output.touch(mode=0o600)  # the dashboard's URL may hold a token
    output, listened_at = LogFile(folder.output), _address_time(folder)
    output.skip_to_end()
    with folder.output.open("ab") as file:
        launcher = subprocess.Popen(
            isles_command("up", *arguments),
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            env=os.environ | {DETACHED_VARIABLE: "1"},
            start_new_session=True,
        )
    code, is_cancelled = None, False
    while code is None and (is_cancelled or _address_time(folder) in (None, listened_at)):
        try:
            time.sleep(POLL_SECONDS)
            code = launcher.poll()
            for line in output.new_lines():
                click.echo(line, err=True)
        except KeyboardInterrupt:
            is_cancelled = True
            launcher.send_signal(signal.SIGINT)
    if code is not None:
        if not folder.config.exists() and not folder.is_locked():
            folder.output.unlink(missing_ok=True)
            folder.remove_unused()
        return code if code >= 0 else 128 - code
    click.echo(f"The run continues in the background as process {launcher.pid}. Its output is in {folder.output}.")
    for command in ("status", "tail", "stop"):
        click.echo(f"  {typed_command()} {command} {quote(str(folder.path))}")
    return 0


def _address_time(folder: RunFolder) -> int | None:
    """Return when a broker last wrote its address, which it does as soon as it listens."""
    with suppress(OSError):
        return (folder.store / "address").stat().st_mtime_ns
    return None
