"""`isles data`: show how a dataset will be read and which parts of it will be trained on."""

import json
import re
from functools import partial
from typing import Any, Final

import click
from pydantic import ValidationError

from isles.ops.cli.options import Number
from isles.proto.config.loader import property_schema
from isles.proto.errors import UsageError
from isles.workers.trainer.data.settings import CLASSIFICATION, READING_SETTINGS, DataSettings
lazy from isles.workers.trainer.data.context import load_fitted
lazy from isles.workers.trainer.data.dataset import (
    PreparedData,
    holds_images,
    load_images,
    load_labelled_text,
    load_text,
)
lazy from isles.workers.trainer.models.adapter_source import open_model
lazy from isles.workers.trainer.tasks.model_kinds import choose_kind

BYTE_WINDOW: Final = 128
"""Window size for packed text when neither a model nor a context is given."""

SHOWN_PART_CHARS: Final = 1000
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


def build(name: str) -> click.Command:

    @click.command(name)
    @click.argument("data", metavar="PATH...", nargs=-1, required=True)
    @click.option("--model", metavar="NAME", help="Hub name or folder of the model. Without it, tokens are bytes.")
    @click.option("--revision", default="", help="Branch, tag or commit of the model.")
    @click.option("--trust-remote-code", is_flag=True, help="Allow Python code that comes with the model to run.")
    @click.option("--context", type=Number(2), metavar="N", help="Most tokens in an example.")
    @click.option("--examples", type=Number(0, 20), default=5, show_default=True, metavar="N", help="Records to show.")
    @click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
    def command(
        model: str | None,
        revision: str,
        trust_remote_code: bool,
        context: int | None,
        examples: int,
        as_json: bool,
        **values: Any,
    ) -> None:
        """Show the layout, counts, warnings and first records of a dataset, with the trained parts marked.

        PATH is a file, folder, quoted glob or Hub dataset name, as for --data; several are a mixture. A run with the
        same model and context reuses the prepared data. With --streaming, only the listing and a sample are read.
        """
        is_mixture = len(values["data"]) > 1
        for setting in ("data", "data_revision", *READING_SETTINGS):
            values[setting] = "\n".join(values[setting] if is_mixture else values[setting][-1:])
        values["encoding"] = "\n".join(values["encoding"])
        try:
            settings = DataSettings(**values)
        except ValidationError as error:
            first = error.errors()[0]
            raise UsageError(
                f"Invalid value for {first['loc'][0]}: {first['msg'].removeprefix('Value error, ')}."
            ) from error
        data = _load(settings, model, revision, trust_remote_code, context)
        click.echo(_as_json(data, examples, is_sample=settings.streaming) if as_json else _as_text(data, examples))

    for setting, field in DataSettings.model_fields.items():
        if setting != "data":
            schema, description = property_schema(DataSettings, setting), str(field.description)
            choices, is_repeatable = schema.get("enum"), schema.get("separator") == "\n"
            kind = Number(1) if field.annotation is int else type(field.default)
            option = click.Option(
                [f"--{setting.replace('_', '-')}"],
                type=click.Choice(choices, case_sensitive=False) if choices else kind,
                default=(field.default,) if is_repeatable else field.default,
                multiple=is_repeatable,
                is_flag=field.annotation is bool,
                show_default=bool(choices),
                help=f"{description[0].upper()}{description[1:]}.",
            )
            command.params.append(option)
    return command


def _load(
    settings: DataSettings, model: str | None, revision: str, trust_remote_code: bool, context: int | None
) -> PreparedData:
    if not model:
        if settings.layout == CLASSIFICATION:
            return load_labelled_text(settings, None, BYTE_WINDOW)
        if holds_images(settings):
            return load_images(settings)
        # Token files are shown for any vocabulary, and records are shown whole unless a context was asked for.
        return load_text(settings, None, context or BYTE_WINDOW, vocab_size=1 << 31, truncate=context is not None)
    source = open_model(model, revision, trust_remote_code)
    task = choose_kind(source, settings.layout).task
    return load_fitted(partial(task.read_data, settings, source), task.choose_context(settings, source, context))


def _as_json(data: PreparedData, examples: int, *, is_sample: bool) -> str:
    report = {
        "layout": data.layout,
        **data.counts,
        "num_train": None if is_sample else len(data.train),
        "num_validation": len(data.validation),
        "num_tokens": None if is_sample else data.num_tokens,
        "labels": data.labels,
        "digest": data.digest,
        "pinned": data.pinned,
        "warnings": data.warnings,
        "examples": data.previews[:examples],
    }
    return json.dumps(report, indent=2)


def _as_text(data: PreparedData, examples: int) -> str:
    lines = [data.summary, f"Digest: {data.digest}"]
    if data.labels:
        lines.append(f"Classes: {_shortened(', '.join(data.labels))}")
    lines += [f"Warning: {_printable(warning)}" for warning in data.warnings]
    for number, preview in enumerate(data.previews[:examples], 1):
        parts = [(_shortened(part["text"]), part["trained"]) for part in preview["parts"]]
        lines.append(click.style(f"\nRecord {number} (trained text is in [[ ]])", bold=True))
        lines.append("".join(click.style(f"[[{text}]]", fg="green") if trained else text for text, trained in parts))
    return "\n".join(lines)


def _shortened(text: str) -> str:
    return _printable(text if len(text) <= SHOWN_PART_CHARS else f"{text[:SHOWN_PART_CHARS]} [...]")


def _printable(text: str) -> str:
    """Escape control characters, so that data cannot send commands to the terminal."""
    return _CONTROL.sub(lambda match: ascii(match[0])[1:-1], text)
