"""`isles store`: back up, restore and move a run."""

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn

from isles.ops.cli.store_options import PLACE
from isles.proto.errors import EXPORT_FIRST, KEEP_LEDGER
from isles.proto.runtime.advice import advised
from isles.proto.runtime.quantities import bytes_text
lazy from isles.brokers.store.places import Place
lazy from isles.brokers.store.urls import BlobsUrl, IndexUrl
lazy from isles.ops.admin.store_adopt import adopt_store
lazy from isles.ops.admin.store_copy import copy_store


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
        url, console = None if blobs is None else BlobsUrl.parse(blobs), Console(stderr=True)
        columns = BarColumn(), DownloadColumn(), TimeRemainingColumn()
        with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
            task = bar.add_task("copy", total=None)
            done = copy_store(source, target, url, lambda part, total: bar.update(task, completed=part, total=total))
        size = bytes_text(done.num_bytes)
        click.echo(f"copied {done.num_rounds:,} rounds and {done.num_blobs:,} blobs ({size}) to {target}")
        if done.lost:
            click.echo(
                f"warning: {len(done.lost):,} blobs, such as {min(done.lost)[:12]}, are missing or damaged in "
                f"{source}. The copy lacks them too. It can resume, but {advised('check')} reports them.",
                err=True,
            )
        return 0

    @store.command()
    @click.argument("index", metavar="URL")
    @click.option(
        "--roll-back",
        is_flag=True,
        help="Accept an index that is older than the bucket, and lose later work. Unrelated to `isles rollback`.",
    )
    @click.option("--blobs", metavar="URL", help="s3://BUCKET/PREFIX, if its endpoint has changed.")
    def adopt(index: str, roll_back: bool, blobs: str | None) -> int:
        """Continue a run on a moved or restored database.

        A broker refuses an index that is a copy of the one that last used the bucket, or older than the bucket. This
        command makes the index at URL the current one, and brokers refuse any other copy. Stop all brokers first:
        it watches the bucket for 20 seconds, and refuses if one is live. For a clone of a run that goes on, use
        `isles store copy`.

        No object that is in the bucket now is deleted for broker.orphan_seconds, a day by default.
        """
        url = IndexUrl.parse(index)
        done = adopt_store(url, None if blobs is None else BlobsUrl.parse(blobs), may_roll_back=roll_back)
        click.echo(f"{url} is now the index of {done.blobs}")
        if done.is_rolled_back:
            click.echo(
                f"Later work is given up. A worker may still have it, so {EXPORT_FIRST}. Then start the workers with "
                f"empty checkpoint folders. {KEEP_LEDGER}"
            )
        if done.num_lost:
            click.echo(
                f"warning: {done.num_lost:,} blobs are no longer in the bucket. See {advised('check')}.", err=True
            )
        return 0

    return store
