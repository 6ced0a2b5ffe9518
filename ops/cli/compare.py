"""`isles compare`: a table of runs, from their summaries."""

from pathlib import Path

import click

from isles.ops.follow.comparison import read_results, render
from isles.ops.format import printable


def build(name: str) -> click.Command:

    @click.command(name)
    @click.argument("folders", nargs=-1, required=True, type=click.Path(path_type=Path))
    def compare(folders: tuple[Path, ...]) -> int:
        """Print a table of runs, with their losses, the settings that differ, and what each has cost.

        Give run folders, a folder that holds some, or the results of Compose. It reads each run's summary.json.
        """
        for line in render(read_results(folders, lambda text: click.echo(f"warning: {text}", err=True))):
            click.echo(printable(line))
        return 0

    return compare
