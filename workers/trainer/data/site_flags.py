"""Give a site with private data the run's layout and column flags, wherever its own files have such columns."""

from collections.abc import Mapping
from contextlib import suppress
from itertools import islice, product
from pathlib import Path
from typing import Final

from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.proto.runtime.advice import advised
from isles.workers.trainer.data.formats.readers import reading
from isles.workers.trainer.data.formats.table import format_of, read_records
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.layouts import ANSWERS, PROBED_RECORDS, QUESTIONS, Layouts
from isles.workers.trainer.data.records.nested import NestedColumns
from isles.workers.trainer.data.records.preferences import NO_LABELS
from isles.workers.trainer.data.records.values import column_key
from isles.workers.trainer.data.settings import CLASSIFICATION, READING_SETTINGS, DataSettings, split_sources
from isles.workers.trainer.data.sources import NoFilesError, find_sources
from isles.workers.trainer.data.tables import AnyColumns

PROBED_FILES: Final = 8
"""The first tables of a source, which stand for its columns. It may have thousands."""
LAYOUT_FLAGS: Final = frozenset({"layout", "text_column", "prompt_column", "completion_column"})
"""These fit a file only together."""

Flags = dict[str, str]


def inherited_flags(record: Mapping[str, Scalar], site: DataSettings) -> tuple[Flags, list[str]]:
    """Return the settings that a site takes from a run's task settings, and warnings about those that it does not."""
    names = sorted((record.keys() & READING_SETTINGS) - site.model_fields_set)
    if not names:
        return {}, []
    offers, sources = _per_source({name: str(record[name]) for name in names}), site.per_source()
    chosen, warnings = [], []
    for number, source in enumerate(sources):
        flags, doubt = _choose(source, offers, number if len(offers) == len(sources) else None)
        is_implied = flags == {"layout": CLASSIFICATION}  # by the run's kind of model
        if flags and not is_implied and not site.data_rules.sites_inherit_flags:
            flags, doubt = {}, f"is read without the run's {as_flags(flags)}, as the run has an earlier data version"
        if doubt:
            warnings.append(f"{source.data} {doubt}. Check it with {advised('data')}, and pass the right flags here.")
        chosen.append(source.reading() | flags)
    taken = [name for name in names if any(flags[name] != site.reading()[name] for flags in chosen)]
    return {name: "\n".join(flags[name] for flags in chosen) for name in taken}, warnings


def _per_source(flags: Flags) -> list[Flags]:
    """Return the flags of each of the run's sources, without those that have their default."""
    lines, defaults = {name: split_sources(value) for name, value in flags.items()}, DataSettings().reading()
    return [
        {name: value for name, values in lines.items() if (value := values[number % len(values)]) != defaults[name]}
        for number in range(max(map(len, lines.values())))
    ]


def _choose(source: DataSettings, offers: list[Flags], position: int | None) -> tuple[Flags, str]:
    """Return the flags of the run's source at this position, or else those that fit best; and any doubt about them."""
    tables = _tables(source)
    fits = [_fitting(source, offer, _columns(tables, source.model_copy(update=offer))) for offer in offers]
    whole = [offer for offer, (flags, is_read) in zip(offers, fits, strict=True) if is_read and flags == offer]
    if position is not None and offers[position] in whole:
        return offers[position], ""
    best = max(whole or [flags for flags, _ in fits], key=len)
    if any(offer != best for offer in whole):
        return best, f"fits several of the run's sources, and is read with {as_flags(best)}"
    has_own_layout = not LAYOUT_FLAGS.isdisjoint(source.model_dump(exclude_defaults=True))
    settled = best.keys() | (LAYOUT_FLAGS if has_own_layout else {"layout"})
    lost = {name: value for offer in offers for name, value in offer.items() if name not in settled}
    return best, f"lacks the columns for the run's {as_flags(lost)}" if lost and not whole else ""


def _fitting(source: DataSettings, offer: Flags, columns: set[str]) -> tuple[Flags, bool]:
    """Return the flags that suit these columns, and whether they make a layout. No column gets two roles."""
    own = (value for name, value in source.reading().items() if name.endswith("_column"))
    free = columns - {column_key(part) for value in own for part in (value, *value.split(","))}
    for name, usual in (("prompt_column", QUESTIONS), ("completion_column", ANSWERS)):
        if name in offer and column_key(offer[name]) not in columns:
            free -= set(usual)  # one of them takes its place

    def is_present(name: str, value: str) -> bool:
        known = free | {NO_LABELS} if name in ("label_column", "split_column") else free
        return column_key(value) in known or known.issuperset(map(column_key, value.split(",")))

    flags = {name: value for name, value in offer.items() if not name.endswith("_column") or is_present(name, value)}
    merged = source.model_copy(update=flags)
    is_plain_text = merged.layout == "auto" and not (merged.prompt_column or merged.completion_column)
    with suppress(UsageError):  # the site's own flags contradict them
        if merged.layout == CLASSIFICATION or (is_plain_text and merged.text_column):
            return flags, True
        if Layouts(merged).matching(columns):
            return flags, True
    return {name: value for name, value in flags.items() if name not in LAYOUT_FLAGS}, not columns


def _tables(source: DataSettings) -> list[Path]:
    for images in (False, True):
        with suppress(NoFilesError):
            files = find_sources(source, Notes(), images=images).train
            if tables := [path for path in files if format_of(path, source.data_version).holds == "records"]:
                return tables[:PROBED_FILES]
    return []


def _columns(tables: list[Path], settings: DataSettings) -> set[str]:
    """Return the columns that a classifier or a language model would find. Loading the data reports any fault."""
    columns, nested = set[str](), NestedColumns(settings)
    for path, layouts in product(tables, [AnyColumns] if settings.layout == CLASSIFICATION else [AnyColumns, Layouts]):
        with suppress(UsageError), reading(path), path.open("rb") as file:
            for _, record in islice(read_records(path, file, layouts(settings), Notes()), PROBED_RECORDS):
                columns.update(map(column_key, nested.flatten(record)) if isinstance(record, dict) else ())
    return columns


def as_flags(flags: Flags) -> str:
    return " ".join(f"--{name.replace('_', '-')} {value!r}" for name in flags for value in split_sources(flags[name]))
