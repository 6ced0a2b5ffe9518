"""The command-line type for a run's store: a folder or an index URL."""

from typing import Any, Final

import click

lazy from isles.brokers.store.places import parse_place


class PlaceType(click.Path):
    """Converts text to a `Path` or an `IndexUrl`. Unlike click's own errors, a failure never quotes the text."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return parse_place(value) if isinstance(value, str) else value


PLACE: Final = PlaceType()
