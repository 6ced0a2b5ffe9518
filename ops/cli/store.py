"""`isles store`: back up, restore and move a run."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from isles.ops.cli.store_options import PLACE

if TYPE_CHECKING:
    from isles.brokers.store.places import Place


def build(name: str) -> click.Command:

    @click.group(name)
    def store() -> None:
        """Back up, restore or move a run."""

    @store.command()
    @click.argument("source", type=PLACE, metavar="FROM")
    @click.argument("target", type=PLACE, metavar="TO")
    @click.option("--blobs", metavar="URL", help="s3://BUCKET/PREFIX for the payloads, if TO is an index URL.")
    def copy(source: Place, target: Place, blobs: str | None) -> int:
        """Copy a live or stopped run to a new store.

        FROM is a run folder, a store folder or an index URL: postgresql://USER@HOST/DATABASE?schema=NAME. TO is a new
        folder or the URL of a new schema; a run is never overwritten. Every payload is verified. If the copy is
        interrupted, nothing opens TO until the command has been repeated.

        Key files, logs and workers' checkpoints are not copied. To move a run, stop it first.
        """
        from rich.console import Console
        from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn

        from isles.brokers.store.urls import BlobsUrl
        from isles.ops.admin.store_copy import copy_store

        url, console = None if blobs is None else BlobsUrl.parse(blobs), Console(stderr=True)
        columns = BarColumn(), DownloadColumn(), TimeRemainingColumn()
        with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
            task = bar.add_task("copy", total=None)
            done = copy_store(source, target, url, lambda part, total: bar.update(task, completed=part, total=total))
        size = f"{done.num_bytes / 1e6:,.1f} MB"
        click.echo(f"copied {done.num_rounds:,} rounds and {done.num_blobs:,} blobs ({size}) to {target}")
        return 0

    return store
