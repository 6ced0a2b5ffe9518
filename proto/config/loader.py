"""Load layered settings: defaults, a TOML file, ISLES_* variables and flags, in increasing precedence.

Each section is a frozen model owned by the component it configures; `run` is in `settings.py`. All sources share one
validation, and unknown keys are rejected. Explicit overrides are tracked because they must match the run record, while
other settings may be adopted from it.

    TOML      [worker]  step_seconds = 0.1
    variable  ISLES_WORKER__STEP_SECONDS=0.1
    flag      --step-seconds 0.1, or --worker.step-seconds 0.1 where `worker` is not the command's own section
"""

import difflib
import json
import re
import tomllib
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel, ValidationError

from isles.proto.config.credentials import redact_sources
from isles.proto.config.settings import DEFAULT_RUN as DEFAULT_RUN  # noqa: PLC0414
from isles.proto.config.settings import DEFAULT_TOKENS as DEFAULT_TOKENS  # noqa: PLC0414
from isles.proto.config.settings import CustomTaskSettings as CustomTaskSettings  # noqa: PLC0414
from isles.proto.config.settings import RunSettings as RunSettings  # noqa: PLC0414
from isles.proto.errors import ConfigError, shown
from isles.proto.rules.automatic import AUTO, AUTO_SETTINGS, is_auto
from isles.proto.run.ids import NAME_PATTERN
from isles.proto.run.migration import RENAMED_SYNC
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.advice import variable_source
from isles.proto.runtime.text_files import decode_text

VARIABLE_PREFIX: Final = "ISLES_"
DASHBOARD_TOKEN_VARIABLE: Final = "ISLES_DASHBOARD__TOKEN"
"""Not a setting, because settings are logged and stored in run folders."""
SERVICE_LINK: Final = re.compile(
    r"\w+_(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?=)"
)
"""Start of a `NAME=value` that Kubernetes sets for a Service. A typo such as `ISLES_BROKER_PORT=7700` is not one."""
URL_SETTINGS: Final = frozenset({"broker.index", "broker.blobs"})
"""Settings whose value may contain a password, which messages must not quote."""
SOURCE_SETTINGS: Final = ("task.data", "task.eval_data")
"""Settings that may hold signed URLs. Files get them redacted, and child processes from `secret_variables`."""
FORMER_SETTINGS: Final = frozenset({"broker.expose_without_keys"})
"""Obsolete settings, ignored in files so that run folders of earlier releases still resume."""
FORMER_KEYS: Final = {f"sync.{old}": f"sync.{new}" for old, new in RENAMED_SYNC.items()} | {
    "outer.claim_factor": "outer.max_token_rate_ratio",
    "outer.opposition_max": "outer.max_negative_cosine",
    "outer.clips_max": "outer.max_consecutive_clips",
}
"""Key in the `config.toml` of a run folder of 0.12.0 or earlier -> today's key. Only files are translated."""
FORMER_DEFAULT: Final = re.compile(r"# seconds between (two )?checkpoints\ncheckpoint_seconds = 10\.0\n")
"""The default interval that 0.12.0 and earlier stored. It is ignored, since a set interval lifts the write limit."""
CONFIG_BYTES_MAX: Final = 1 << 20
"""Size limit of a settings file. All settings with comments take under 20 KB."""
TOML_ERRORS: Final = (ValueError, RecursionError)
"""Exceptions raised by invalid TOML, including huge numbers and deep nesting."""
HUGE: Final = 2**53
"""Bounds this large only reflect the wire format and are left out of messages."""
COUNT_SUFFIXES: Final = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}

_COUNT: Final = re.compile(r"([+-]?[0-9]{1,30}(?:\.[0-9]{1,30})?(?:e[+-]?[0-9]{1,2})?) *([kmbgt]?)")


@dataclass(frozen=True, slots=True)
class Override:
    """An explicitly set value, with a description of its source for error messages."""

    key: str
    """Dotted: section.name."""
    value: Any
    source: str
    is_text: bool = True
    """True for unparsed text from variables and flags. TOML values are already typed."""


@dataclass(frozen=True)
class Config:
    """The resolved sections of one process."""

    sections: Mapping[str, BaseModel]
    stated: Mapping[str, Override]
    """Explicit overrides by dotted key, each from the source with the highest precedence."""
    automatic: frozenset[str] = frozenset()
    """Dotted keys that were given as `auto`. They count as unset, whatever a lower layer says."""

    def section[Section: BaseModel](self, name: str, model: type[Section]) -> Section:
        """Return one section. Raises KeyError if it was not resolved."""
        settings = self.sections[name]
        assert isinstance(settings, model), name
        return settings

    def stated_in(self, name: str) -> dict[str, Any]:
        """Return the parsed overrides of one section, by field name."""
        dumped = self.sections[name].model_dump(mode="json")
        return {key: value for key, value in dumped.items() if f"{name}.{key}" in self.stated}

    def secret_variables(self) -> dict[str, str]:
        """Return the environment variables for the settings that `to_toml` redacts."""
        task = self.sections["task"].model_dump() if "task" in self.sections else {}
        values = {key: task.get(key.partition(".")[2]) for key in SOURCE_SETTINGS}
        texts = {variable_name(key): value for key, value in values.items() if isinstance(value, str)}
        return {name: text for name, text in texts.items() if redact_sources(text) != text}

    def to_toml(self, unset: Container[str] = ()) -> str:
        """Render a commented settings file with the same configuration, leaving out the dotted keys in `unset`."""
        return "\n".join(_section_lines(name, settings, unset) for name, settings in self.sections.items())


def resolve(
    models: Mapping[str, type[BaseModel]],
    *,
    known: Iterable[str] = (),
    earlier: Iterable[Override] = (),
    file: Path | None = None,
    environment: Mapping[str, str] | None = None,
    flags: Iterable[Override] = (),
) -> Config:
    """Merge and validate settings from all sources.

    `models` holds every section, so misspelt keys are detected anywhere. Only sections in `known` (all if empty) are
    built and validated. `earlier` is a layer below the file. Raises ConfigError naming the source, the key, the problem
    and the allowed values.
    """
    given = [
        *earlier,
        *(_from_file(file, models) if file is not None else ()),
        *_from_environment(environment or {}, models),
        *flags,
    ]
    stated: dict[str, Override] = {}
    for one in given:
        _check_key(one, models)
        stated[one.key] = one
    automatic = frozenset(key for key, one in stated.items() if _is_automatic(one, models))
    stated = {key: one for key, one in stated.items() if key not in automatic}
    wanted = set(known) or set(models)
    sections = {name: _build(name, model, stated) for name, model in models.items() if name in wanted}
    return Config(sections, {key: one for key, one in stated.items() if key.partition(".")[0] in wanted}, automatic)


def may_be_auto(model: type[BaseModel], name: str) -> bool:
    """Return whether a setting takes the value `auto`, which is then also its default."""
    return issubclass(model, SyncSettings) and name in AUTO_SETTINGS


def _is_automatic(one: Override, models: Mapping[str, type[BaseModel]]) -> bool:
    section, _, name = one.key.partition(".")
    return may_be_auto(models[section], name) and is_auto(one.value)


def from_assignment(text: str) -> Override:
    """Parse `section.key=value`, allowing dashes in the key. Raises ConfigError for any other form."""
    key, equals, value = text.partition("=")
    key = key.strip()
    if not equals or "." not in key:
        raise ConfigError(f"--set {text}: write it as section.key=value, for example sync.interval_steps=24")
    return Override(
        key.replace("-", "_"), value.strip(), f"--set {key if key in URL_SETTINGS else redact_sources(text)}"
    )


def parse_count(text: str) -> int | None:
    """Parse a whole number such as `4096`, `1e6`, `10M` or `1.5B` exactly. Return None for anything else."""
    match = _COUNT.fullmatch(text.strip().lower().replace("_", ""))
    if match is None:
        return None
    count = Fraction(match[1]) * COUNT_SUFFIXES[match[2]]
    return int(count) if count.denominator == 1 else None


def variable_name(key: str) -> str:
    """Return the environment variable for a dotted key."""
    return VARIABLE_PREFIX + key.replace(".", "__").upper()


def flag_name(key: str, own_section: str) -> str:
    """Return the flag for a dotted key, without the prefix in the command's own section."""
    section, _, name = key.partition(".")
    return f"--{name if section == own_section else key}".replace("_", "-")


def property_schema(model: type[BaseModel], name: str) -> dict[str, Any]:
    """Return the JSON schema of one setting, without its `null` alternative."""
    schema: dict[str, Any] = _properties(model).get(name, {})
    choices = [choice for choice in schema.get("anyOf", []) if choice.get("type") != "null"]
    return choices[0] if len(choices) == 1 else schema


@cache
def _properties(model: type[BaseModel]) -> dict[str, Any]:
    """Return the schemas of all fields. Cached because help generation reads each several times."""
    properties: dict[str, Any] = model.model_json_schema()["properties"]
    return properties


def allowed_values(model: type[BaseModel], name: str) -> str:
    """Describe a setting's valid values, such as `a whole number from 1 to 4096`."""
    return _allowed_by(property_schema(model, name)) + (f", or {AUTO}" if may_be_auto(model, name) else "")


def _allowed_by(schema: Mapping[str, Any]) -> str:
    if families := [choice for choice in schema.get("anyOf", []) if "title" in choice]:  # names, and families of names
        names = ["one of " + ", ".join(_choices(schema))] if _choices(schema) else []
        return ", or ".join([*names, *(choice["description"] for choice in families)])
    if "enum" in schema:
        return "one of " + ", ".join(str(value) for value in schema["enum"])
    if "const" in schema:
        return str(schema["const"])
    kind = schema.get("type")
    if kind in ("integer", "number"):
        return ("a whole number" if kind == "integer" else "a number") + _range(schema)
    if kind == "boolean":
        return "true or false"
    if schema.get("format") in ("path", "directory-path", "file-path"):
        return "a path"
    if kind == "string" and NAME_PATTERN in schema.get("pattern", ""):
        text = "up to 64 lower-case letters, digits, dots, dashes and underscores, with a letter or digit at each end"
        return f"{text}, or empty" if schema["pattern"].startswith("^$") else text
    if kind == "string" and schema.get("pattern", "").startswith("^tcp://"):
        return "tcp:// and a host, without a port"
    if kind != "string":
        return "a value of its kind"
    return f"a text of up to {schema['maxLength']} characters" if "maxLength" in schema else "a text"


def _range(schema: Mapping[str, Any]) -> str:
    parts = []
    schema = {key: bound for key, bound in schema.items() if not isinstance(bound, int) or bound < HUGE}
    if "minimum" in schema and "maximum" in schema:
        return f" from {schema['minimum']} to {schema['maximum']}"
    if "minimum" in schema:
        parts.append(f"of at least {schema['minimum']}")
    if "exclusiveMinimum" in schema:
        parts.append(f"above {schema['exclusiveMinimum']}")
    if "maximum" in schema:
        parts.append(f"of at most {schema['maximum']}")
    if "exclusiveMaximum" in schema:
        parts.append(f"below {schema['exclusiveMaximum']}")
    return " " + " and ".join(parts) if parts else ""


# --------------------------------------------------------------------------------------------------------- the sources


def _from_file(path: Path, models: Mapping[str, type[BaseModel]]) -> list[Override]:
    try:
        with path.open("rb") as file:
            data = file.read(CONFIG_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"the settings file {path} cannot be read: {error.strerror or error}") from error
    if len(data) > CONFIG_BYTES_MAX:
        raise ConfigError(f"{path} is not a settings file: it is longer than {CONFIG_BYTES_MAX} bytes")
    text = decode_text(data, path)
    try:
        tree = tomllib.loads(FORMER_DEFAULT.sub("\n\n", text))
    except TOML_ERRORS as error:
        raise ConfigError(f"{path} is not valid TOML: {str(error).rstrip('.')}") from error
    stated = []
    for section, table in tree.items():
        if section not in models:
            hint = _did_you_mean(section, models, f"the sections are {', '.join(models)}")
            raise ConfigError(f"{path}: there is no section [{section}]; {hint}")
        if not isinstance(table, dict):
            raise ConfigError(f"{path}: {section} is a section: write [{section}] and its settings below it")
        values = {f"{section}.{name}": value for name, value in table.items()}
        for key, value in values.items():
            if FORMER_KEYS.get(key) in values:
                raise ConfigError(f"{path} sets both {FORMER_KEYS[key]} and its former name {key}. Remove the second.")
            if key not in FORMER_SETTINGS:
                stated.append(Override(FORMER_KEYS.get(key, key), value, str(path), is_text=False))
    return stated


def _from_environment(environment: Mapping[str, str], models: Mapping[str, type[BaseModel]]) -> list[Override]:
    stated = []
    for variable in sorted(environment):
        if not variable.startswith(VARIABLE_PREFIX) or variable == DASHBOARD_TOKEN_VARIABLE:
            continue
        section, separator, name = variable.removeprefix(VARIABLE_PREFIX).lower().partition("__")
        model = models.get(section)
        key = f"{section}.{name}"
        if not separator or model is None or not _takes(model, name):
            if SERVICE_LINK.match(f"{variable}={environment[variable]}"):
                continue
            variables = [variable_name(f"{s}.{n}") for s, m in models.items() for n in m.model_fields]
            hint = _did_you_mean(variable, variables, "use ISLES_<SECTION>__<KEY> with a setting from `--help-all`")
            raise ConfigError(f"the variable {variable} is not a known setting: {hint}")
        # Compose passes an unset variable as an empty one, which only a free-text setting can mean as a value.
        if environment[variable] or (section != "task" and _may_be_empty(property_schema(model, name))):
            stated.append(Override(key, environment[variable], variable_source(variable)))
    return stated


def _may_be_empty(schema: Mapping[str, Any]) -> bool:
    return schema.get("type") == "string" and not schema.get("minLength") and not _choices(schema)


def _choices(schema: Mapping[str, Any]) -> list[Any]:
    """List the named values of a setting; empty if it is not a choice."""
    if "const" in schema:
        return [schema["const"]]
    return [value for one in schema.get("anyOf", [schema]) for value in one.get("enum", ())]


def _takes(model: type[BaseModel], name: str) -> bool:
    return name in model.model_fields or model.model_config.get("extra") == "allow"


def _check_key(one: Override, models: Mapping[str, type[BaseModel]]) -> None:
    section, _, name = one.key.partition(".")
    model = models.get(section)
    if model is None:
        hint = _did_you_mean(section, models, f"the sections are {', '.join(models)}")
        raise ConfigError(f"{one.source}: there is no section {section}; {hint}")
    if not _takes(model, name):
        hint = _did_you_mean(name, model.model_fields, f"{section} has {', '.join(model.model_fields)}")
        raise ConfigError(f"{one.source}: there is no setting {one.key}; {hint}")


def _did_you_mean(text: str, known: Iterable[str], otherwise: str) -> str:
    close = difflib.get_close_matches(text, list(known), n=1, cutoff=0.6)
    return f"did you mean {close[0]}?" if close else otherwise


# ------------------------------------------------------------------------------------------------------ the validation


def _build(name: str, model: type[BaseModel], stated: Mapping[str, Override]) -> BaseModel:
    overrides = {key.partition(".")[2]: one for key, one in stated.items() if key.partition(".")[0] == name}
    for field, one in overrides.items():
        _check_type(one, model, field)
    is_free = model.model_config.get("extra") == "allow"
    values = {
        field: _scalar(one) if is_free else _normalise(one.value, model, field) for field, one in overrides.items()
    }
    try:
        return model.model_validate(values)
    except ValidationError as error:
        fault = error.errors(include_url=False)[0]
        raise ConfigError(_error_message(name, model, fault["loc"], fault["msg"], overrides)) from error


def _normalise(value: Any, model: type[BaseModel], field: str) -> Any:
    """Convert other spellings of a value to the one that the model takes. Invalid values are left to validation."""
    schema = property_schema(model, field)
    if isinstance(value, list) and "separator" in schema:
        return schema["separator"].join(map(str, value))
    if not isinstance(value, str):
        return value
    if schema.get("type") == "integer":
        is_ambiguous = "bytes" in field and value.strip().lower().endswith("b")  # 512B: bytes or billions?
        count = None if is_ambiguous else parse_count(value)
        return value if count is None else count
    if _choices(schema) or field == "region":
        return value.lower()
    if schema.get("pattern", "").startswith("^tcp://") and "://" not in value:
        return f"tcp://{value}"
    if model is RunSettings and field == "task" and value.isalpha():  # a built-in task, not module:function
        return value.lower()
    return value


def _scalar(one: Override) -> Any:
    """Parse an untyped value as a TOML scalar, falling back to a string."""
    if not one.is_text:
        return one.value
    try:
        value = tomllib.loads(f"value = {one.value}")["value"]
    except TOML_ERRORS:
        return one.value
    return value if isinstance(value, bool | int | float | str) else one.value


def _check_type(one: Override, model: type[BaseModel], field: str) -> None:
    """Reject TOML values of the wrong type, such as `steps = true` or `steps = "8"`, instead of coercing them."""
    if one.is_text:
        return
    schema, value = property_schema(model, field), one.value
    kind = schema.get("type")
    if isinstance(value, list) and "separator" in schema and all(type(item) in (str, int, float) for item in value):
        return
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    is_right = {
        "integer": is_number or (isinstance(value, str) and not value.isdecimal()),  # "10M" needs its quotes
        "number": is_number,
        "boolean": isinstance(value, bool),
        "string": isinstance(value, str),
    }
    if not is_right.get(str(kind), True):
        raise ConfigError(f"{one.source}: {one.key} = {shown(value)} must be {allowed_values(model, field)}")


def _error_message(
    name: str, model: type[BaseModel], location: tuple[int | str, ...], text: str, overrides: Mapping[str, Override]
) -> str:
    text = text.removeprefix("Value error, ")
    if not location:
        # A section-level error: cite only the sources of the settings that it mentions.
        named = [one for field, one in overrides.items() if re.search(rf"\b{re.escape(field)}\b", text)]
        sources = list(dict.fromkeys(one.source for one in named))
        return f"{text} (from {', '.join(sources)})" if sources else text
    field = str(location[0])
    one = overrides.get(field)
    if one is None:
        return f"{name}.{field}: {text[:1].lower()}{text[1:]}; it must be {allowed_values(model, field)}"
    given = shown(one.value)
    if "finite" in text:
        return f"{one.source}: {one.key} = {given} must be finite"
    if text.startswith(("Input should", "String should", "Input must")) or "unable to parse" in text:
        return f"{one.source}: {one.key} = {given} must be {allowed_values(model, field)}"
    return f"{one.source}: {one.key} = {given}: {text}"


# ------------------------------------------------------------------------------------------------------------- writing


def _section_lines(name: str, settings: BaseModel, unset: Container[str]) -> str:
    fields = type(settings).model_fields
    lines = [f"[{name}]"]
    if isinstance(settings, SyncSettings):
        settings = settings.with_unset(key for key in AUTO_SETTINGS if f"{name}.{key}" in unset)
    for key, value in settings.model_dump(mode="json").items():
        text = fields[key].description if key in fields else None
        if value is None or (f"{name}.{key}" in unset and not (may_be_auto(type(settings), key) and value == AUTO)):
            lines.append(f"# {key} is not set" + (f": {text}" if text else ""))
            continue
        lines += [f"# {text}"] if text else []
        if f"{name}.{key}" in SOURCE_SETTINGS and isinstance(value, str):
            value = redact_sources(value)  # noqa: PLW2901
        lines.append(f"{key} = {toml_value(value)}")
    return "\n".join(lines) + "\n"


def toml_value(value: Any) -> str:
    """Format a JSON-like value as TOML. Raises TypeError for unsupported types."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml_value(item) for item in value) + "]"
    raise TypeError(f"a setting cannot be a {type(value).__name__}")
