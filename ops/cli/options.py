"""Generate command-line options from the settings models, and load the resulting configuration."""

import math
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import click
from pydantic import BaseModel
from pydantic_core import PydanticUndefined

from isles.ops.format import UNIT_SECONDS
from isles.ops.settings import section_models
from isles.proto.config.loader import (
    Config,
    Override,
    allowed_values,
    flag_name,
    from_assignment,
    may_be_auto,
    parse_count,
    property_schema,
    resolve,
    variable_name,
)
from isles.proto.config.settings import RunSettings
from isles.proto.config.traits import Flag, Trait, marks_of
from isles.proto.errors import ConfigError
from isles.proto.rules.automatic import AUTO
from isles.workers.trainer.data.settings import READING_SETTINGS, DataSettings, split_sources
from isles.workers.trainer.tasks.kinds import kind_of

SOURCES_TEXT: Final = (
    "Settings can also come from a TOML file (`key = value` under [section]) or from variables "
    "named ISLES_<SECTION>__<KEY>, such as {example}. Flags override variables, which override the "
    "file."
)

NUMBER_MAX: Final = 2**53 - 1
"""Default limit of integer flags: above any real count, yet exact as a float or JSON number."""

METAVARS: Final = {"integer": "N", "number": "X", "boolean": "BOOL", "string": "TEXT", "array": "LIST"}


@dataclass(frozen=True, slots=True)
class _RepeatedFlag(Override):
    """A flag that was given several times. Its `value` has a line for each."""

    last: str = ""


class SettingOption(click.Option):
    """The option for one setting. Its value stays a string until the section is validated."""

    def __init__(self, key: str, model: type[BaseModel], flag: str, heading: str, text: str = "") -> None:
        """`text` replaces the setting's own help."""
        section, _, name = key.partition(".")
        self.key = key
        self.flag = flag
        self.heading = heading
        schema = property_schema(model, name)
        is_switch = schema.get("type") == "boolean"
        declaration = f"{flag}/--no-{flag.removeprefix('--')}" if is_switch else flag
        aliases = marks_of(model, Flag).get(name, Flag()).aliases
        super().__init__(
            [declaration, *aliases, f"{section}__{name}"],
            default=None,
            multiple=schema.get("separator") == "\n",
            type=None if is_switch else str,
            metavar=None if is_switch else _metavar(schema),
            help=text or _help_text(model, name),
        )
        self.brief_help = text or _help_text(model, name, is_brief=True)


class HeadedOption(click.Option):
    """An ordinary option with its own heading in `--help-all`."""

    def __init__(self, *args: Any, heading: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.heading = heading


class Timeout(click.ParamType[float]):
    """A positive number of seconds."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            seconds = float(value)
        except ValueError:
            seconds = math.nan
        if not seconds > 0:
            self.fail(f"{value!r} is not a number of seconds above 0", param, ctx)
        return seconds


class Duration(click.ParamType[float]):
    """A positive time with units, as seconds. A bare number is refused, because Slurm would read it as minutes."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        part, text = r"(\d{1,9}(?:\.\d+)?) ?(d|h|min|m|s) ?", str(value).lower()
        seconds = sum(float(number) * UNIT_SECONDS[unit] for number, unit in re.findall(part, text))
        if not seconds or re.sub(part, "", text):
            self.fail(f"{value!r:.80} is not a time above 0 with units, such as 45m, 6h, 1h30m or 2d", param, ctx)
        return seconds


class Number(click.ParamType[int]):
    """A whole number from `least` to `most`, for flags that are not settings."""

    name = "number"

    def __init__(self, least: int, most: int = NUMBER_MAX) -> None:
        self._least = least
        self._most = most

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        number = parse_count(str(value))
        if number is None or number < self._least:
            self.fail(f"{value!r:.80} is not a whole number of at least {self._least}", param, ctx)
        if number > self._most:
            self.fail(f"{value!r:.80} is more than {self._most}", param, ctx)
        return number


def setting_options(section: str, heading: str, *, own: str, only: Iterable[str] = ()) -> list[click.Parameter]:
    """Build one option per setting of a section, or per setting in `only`.

    Flags of the command's `own` section have no section prefix.
    """
    model = section_models()[section]
    keys = [f"{section}.{name}" for name in only or model.model_fields]
    return [SettingOption(key, model, setting_flag(key, own), heading) for key in keys]


def setting_flag(key: str, own: str) -> str:
    """Return the flag for a dotted key in a command whose own section is `own`."""
    section, _, name = key.partition(".")
    declared = marks_of(section_models()[section], Flag).get(name)
    if declared is not None and declared.name:
        return declared.name
    is_short = declared is not None or section == "task"
    return flag_name(key, section if is_short else own)


def common_settings(section: str) -> list[str]:
    """Return the settings of a section that declare a `Flag`."""
    return list(marks_of(section_models()[section], Flag))


def shared_options() -> list[click.Parameter]:
    """Build `--config` and the logging options."""
    config = click.Option(
        ["--config", "config_file"],
        type=click.Path(dir_okay=False, path_type=Path),
        metavar="FILE",
        help="Read settings from this TOML file.",
    )
    return [config, *setting_options("log", "Options", own="log")]


def set_option() -> click.Option:
    return click.Option(
        ["--set", "assignments"],
        multiple=True,
        metavar="SECTION.KEY=VALUE",
        help="Override any setting. Repeatable.",
    )


def settings_command(
    name: str,
    text: str,
    parameters: Sequence[click.Parameter],
    callback: Callable[..., Any],
    *,
    example: str,
    kind: type[click.Command] = click.Command,
) -> click.Command:
    """Build a command whose callback receives all setting flags as `stated`, and other parameters by name.

    `example` is the dotted key that illustrates variable names in the help; empty if the command takes only flags.
    """

    def invoke(**values: Any) -> Any:
        others = {key: value for key, value in values.items() if "__" not in key}
        return callback(stated=flag_overrides(click.get_current_context().command.params, values), **others)

    epilog = SOURCES_TEXT.format(example=variable_name(example)) if example else None
    return kind(name, params=list(parameters), callback=invoke, help=text, epilog=epilog)


def flag_overrides(parameters: Iterable[click.Parameter], values: Mapping[str, Any]) -> list[Override]:
    """Collect the settings that were given as flags."""
    stated = []
    for parameter in parameters:
        if (
            isinstance(parameter, SettingOption)
            and (value := values.get(str(parameter.name))) is not None
            and value != ()
        ):
            text = "\n".join(value) if parameter.multiple else str(value).lower() if isinstance(value, bool) else value
            given = parameter.key, text, f"the flag {parameter.flag}"
            is_repeated = parameter.multiple and len(value) > 1
            stated.append(_RepeatedFlag(*given, last=value[-1]) if is_repeated else Override(*given))
    return stated


def load_config(
    known: Iterable[str], *, file: Path | None, stated: Sequence[Override], assignments: Sequence[str] = ()
) -> Config:
    """Load the sections in `known` from the file, variables and flags. Raises ConfigError.

    The file and variables may be shared with other processes, but `--set` must name a section of this one.
    """
    assigned = [from_assignment(text) for text in assignments]
    flags = [*stated, *assigned]
    run = resolve(
        section_models(has_own_task=True), known=["run"], file=file, environment=os.environ, flags=flags
    ).section("run", RunSettings)
    has_own_task = not kind_of(run.task).is_built_in
    models = section_models(has_own_task=has_own_task)
    if has_own_task:  # only the built-in tasks mix sources
        flags = [_last_only(one) if isinstance(one, _RepeatedFlag) else one for one in flags]
    config = resolve(models, known=known, file=file, environment=os.environ, flags=flags)
    if isinstance(task := config.sections.get("task"), DataSettings) and (merged := _merge_repeats(task, config)):
        config = resolve(models, known=config.sections, file=file, environment=os.environ, flags=[*flags, *merged])
    for one in assigned:
        section = one.key.partition(".")[0]
        if section not in config.sections:
            raise ConfigError(
                f"{one.source}: this command does not use the section {section}. Its sections are "
                f"{', '.join(config.sections)}."
            )
    return config


def _last_only(flag: _RepeatedFlag) -> Override:
    """Return the last value of a flag, and warn if that drops another one."""
    if set(str(flag.value).split("\n")) != set(flag.last.split("\n")):
        click.echo(f"warning: a custom task gets only the last value of {flag.source}: {flag.last}", err=True)
    return replace(flag, value=flag.last)


def _merge_repeats(task: DataSettings, config: Config) -> list[Override]:
    """Return overrides by which a source that flags repeat without weights counts once, with its last settings."""
    names = split_sources(task.data)
    values = {} if task.data_weights else {"task.data": list(dict.fromkeys(names))}
    for setting in ("data_revision", *READING_SETTINGS):
        lines = split_sources(getattr(task, setting))
        if len(values.get("task.data", names)) == 1:
            values[f"task.{setting}"] = lines[-1:]
        elif len(lines) == len(names) and not task.data_weights:
            values[f"task.{setting}"] = list(dict(zip(names, lines, strict=True)).values())
    return [
        replace(one, value="\n".join(lines))
        for key, lines in values.items()
        if isinstance(one := config.stated.get(key), _RepeatedFlag)
    ]


def _metavar(schema: Mapping[str, Any]) -> str:
    if "anyOf" in schema:
        return "|".join(choice.get("title") or _metavar(choice) for choice in schema["anyOf"])
    if "enum" in schema:
        return "|".join(str(value) for value in schema["enum"])
    if "path" in str(schema.get("format", "")):
        return "PATH"
    return METAVARS.get(str(schema.get("type")), "VALUE")


def _help_text(model: type[BaseModel], name: str, *, is_brief: bool = False) -> str:
    field = model.model_fields[name]
    text = (field.description or name.replace("_", " ")).rstrip(".")
    has_default = field.default not in (PydanticUndefined, None) and Trait.DEFAULT_VARIES not in field.metadata
    notes = []
    if may_be_auto(model, name):
        notes.append(f"default: {AUTO}" + ("" if is_brief else f", or {_shown(field.default)} if not automatic"))
    elif has_default and not (is_brief and field.default == ""):
        notes.append(f"default: {_shown(field.default)}")
    schema = property_schema(model, name)
    if schema.get("type") in ("integer", "number") and not is_brief:
        notes.append(allowed_values(model, name))
    elif "const" in schema:
        notes.append(f"only {schema['const']} today")
    if field.is_required():
        notes.append("required")
    text = text[:1].upper() + text[1:]
    return f"{text}.  [{'; '.join(notes)}]" if notes else f"{text}."


def _shown(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return '""' if value == "" else str(value)
