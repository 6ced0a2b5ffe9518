"""The command-line type for a run's store: a folder or an index URL."""

from __future__ import annotations

from typing import Any, Final

import click


class PlaceType(click.Path):
    """Converts text to a `Path` or an `IndexUrl`. Unlike click's own errors, a failure never quotes the text."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        from isles.brokers.store.places import parse_place

        return parse_place(value) if isinstance(value, str) else value


PLACE: Final = PlaceType()
