"""Settings that select and interpret training data. Part of the `task` section; imports no tensor library."""

import codecs
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Annotated, Any, Final, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from isles.proto.config.traits import HubSource, Trait, names_with
from isles.proto.errors import ConfigError
from isles.workers.trainer.data.versions import DATA_VERSION, DataRules

HUB_PREFIX: Final = "hf://"
"""Marks the name of a repository on the Hugging Face Hub, so that it is never read as a local path."""
HUB_DATA_PREFIX: Final = f"{HUB_PREFIX}datasets/"

SOURCES_MAX: Final = 30
"""A learner reports each source's share as a metric, and has room for about this many."""

Text = Annotated[str, Field(max_length=4096)]
Lines = Annotated[str, Field(max_length=65_536, json_schema_extra={"separator": "\n"})]
"""One value per line. The flag may repeat, and a settings file may give an array."""

CLASSIFICATION: Final = "classification"
LAYOUTS: Final = ("auto", "text", "prompt_completion", "instruction", "messages", "sharegpt", "tokens", CLASSIFICATION)
TOKEN_TYPES: Final = ("uint16", "uint32", "int64")
UTF_8: Final = "utf-8"
_EACH: Final = "; one, or one for each --data"


def _choice_lines(choices: Sequence[str]) -> Any:
    return Field(json_schema_extra={"separator": "\n", "enum": list(choices)})


def _choice_check(choices: Sequence[str]) -> AfterValidator:
    def check(value: str) -> str:
        if not set(split_sources(value)) <= set(choices):
            raise ValueError(f"Input should be one of {', '.join(choices)}")
        return value

    return AfterValidator(check)


def _encodings(value: str) -> dict[str, str]:
    """Return the codec for each pattern of an `encoding` setting. The empty pattern stands for all other files."""
    found: dict[str, str] = {}
    for line in filter(None, split_sources(value)):
        pattern, _, name = (part.strip() for part in line.rpartition("="))
        try:
            "a".encode(name)
        except LookupError, ValueError:
            raise ValueError(f"{name!r} is not a text encoding. Pass one such as cp1252, gbk or utf-16") from None
        if pattern and not PurePath(pattern).parts:
            raise ValueError(f"{pattern!r} is not a file name. Pass a name or a pattern such as '*.csv={name}'")
        codec = codecs.lookup(name).name.removesuffix("-sig")
        if found.setdefault(pattern, codec) != codec:
            raise ValueError(f"{found[pattern]} and {name} apply to the same files. Name them, as in 'a.csv={name}'")
    return found


def _check_encodings(value: str) -> str:
    _encodings(value)
    return value


def split_sources(value: object) -> list[str]:
    """Return the sources of a `data` setting. In a run record, an empty one is a source that each machine names."""
    return str(value).split("\n")


def is_url(source: str) -> bool:
    """Return whether a source is a URL, other than the name of a Hub repository."""
    return re.match(r"[A-Za-z][\w+.-]+://", source) is not None and not source.startswith(HUB_PREFIX)


def joined_pins(pins: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """Combine the settings that pin each source to a Hub commit, which are empty for any other source."""
    joined = {name: value for pin in pins for name, value in pin.items()}
    if len(pins) > 1:
        joined |= {name: "\n".join(pin.get(name, "") for pin in pins) for name in ("data", "data_revision")}
    return joined


class DataSettings(BaseModel):
    """Where the data is and how its records become examples."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    data: Annotated[
        Lines, Trait.PATH, HubSource(HUB_DATA_PREFIX, "data_revision"), Trait.CUSTOM_PER_WORKER, Trait.BY_WORKER_NAME
    ] = Field(default="", description="training data: a file, folder, glob or Hub dataset; repeatable")
    data_weights: Annotated[Text, Field(json_schema_extra={"separator": ","}), Trait.ON_CARD_IF_SET] = Field(
        default="", description="each --data source's share of the tokens, such as 0.8,0.2; by default, by size"
    )
    streaming: bool = Field(
        default=False, description="read --data while training, also from s3://, gs:// or https://; needs --tokens"
    )
    eval_data: Annotated[
        Text,
        Trait.PATH,
        HubSource(HUB_DATA_PREFIX, "eval_data_revision"),
        Trait.CUSTOM_PER_WORKER,
        Trait.BY_WORKER_NAME,
    ] = Field(
        default="", description="validation data; without it the data's validation split is used, or one is held out"
    )
    data_revision: Annotated[Lines, Trait.LOCAL] = Field(
        default="", description="branch, tag or commit of a Hub dataset; one, or one for each --data"
    )
    eval_data_revision: Annotated[Text, Trait.LOCAL] = Field(
        default="", description="the same for validation data on the Hub"
    )
    layout: Annotated[Lines, _choice_lines(LAYOUTS), _choice_check(LAYOUTS), Trait.PER_SOURCE] = Field(
        default="auto", description="how records become examples; auto decides by the column names" + _EACH
    )
    text_column: Annotated[Lines, Trait.PER_SOURCE] = Field(
        default="", description="column that holds the text or, with --layout, the messages or token IDs" + _EACH
    )
    prompt_column: Annotated[Lines, Trait.PER_SOURCE] = Field(
        default="", description="column that holds the prompt or instruction" + _EACH
    )
    completion_column: Annotated[Lines, Trait.PER_SOURCE] = Field(
        default="", description="column that holds the completion or response" + _EACH
    )
    label_column: Annotated[Lines, Trait.PER_SOURCE] = Field(
        default="",
        description="column that holds the class of an image or text, or marks answers as good or bad; or none" + _EACH,
    )
    split_column: Annotated[Lines, Trait.PER_SOURCE] = Field(
        default="",
        description="column that marks rows as train, validation or test, if it is not found; or none" + _EACH,
    )
    allow_skipped_rows: Annotated[bool, Trait.ON_CARD_IF_SET] = Field(
        default=False, description="go on even if over 1 % of a source's rows cannot be used"
    )
    token_dtype: Annotated[Lines, _choice_lines(TOKEN_TYPES), _choice_check(TOKEN_TYPES), Trait.PER_SOURCE] = Field(
        default="uint16", description="integer type of token files that have no header" + _EACH
    )
    encoding: Annotated[Lines, AfterValidator(_check_encodings), Trait.PER_WORKER, Trait.CUSTOM_PER_WORKER] = Field(
        default=UTF_8,
        description="encoding of text, JSON and CSV files, such as cp1252, or '*.csv=cp1252' for some; repeatable",
    )
    chat_template: Annotated[Text, Trait.PATH] = Field(
        default="", description="file with a Jinja chat template that replaces the model's; compared by digest"
    )
    data_version: Annotated[int, Field(ge=1, le=DATA_VERSION)] = Field(
        default=DATA_VERSION,
        description="version of the rules that turn records into examples; a stored run keeps its own",
    )

    @property
    def data_rules(self) -> DataRules:
        return DataRules(self.data_version)

    @property
    def limits_skipped_rows(self) -> bool:
        return self.data_rules.limits_skipped_rows and not self.allow_skipped_rows

    def encoding_of(self, path: PurePath) -> tuple[str, bool]:
        """Return a file's codec, and whether a pattern of `encoding` names the file. The last such pattern counts."""
        given = _encodings(self.encoding)
        named = [codec for pattern, codec in given.items() if pattern and path.match(pattern)]
        return (named[-1], True) if named else (given.get("", UTF_8), False)

    def per_source(self) -> list[Self]:
        """Return a copy of the settings for each source of `data`. Raises ConfigError if they are inconsistent."""
        names = split_sources(self.data)
        if len(names) > SOURCES_MAX:
            raise ConfigError(f"--data names {len(names)} sources. Pass at most {SOURCES_MAX}; a glob counts as one.")
        for number, name in enumerate(names, 1):
            if len(names) > 1 and (not name or name in names[: number - 1]):
                raise ConfigError(f"Source {number} of --data is empty or repeats an earlier one. Name each one once.")
        values = {"data": names}
        for setting in ("data_revision", *READING_SETTINGS):
            value = getattr(self, setting)
            is_one_name = len(names) == 1 and setting.endswith("_column")  # a header cell may have a line break
            lines = [value] if is_one_name else split_sources(value)
            if len(lines) not in (1, len(names)):
                default = DataSettings.model_fields[setting].default or "''"
                raise ConfigError(
                    f"There are {len(lines)} values of --{setting.replace('_', '-')} for {len(names)} of --data. Pass "
                    f"one for all, or one for each, with {default} for a source that needs none."
                )
            values[setting] = lines if len(lines) == len(names) else lines * len(names)
        rows = zip(*values.values(), strict=True)
        return [self.model_copy(update=dict(zip(values, row, strict=True))) for row in rows]

    def reading(self) -> dict[str, str]:
        """Return the settings that say how the records of one source are read."""
        return {name: getattr(self, name) for name in READING_SETTINGS}

    def weights(self) -> list[float]:
        """Return `data_weights` scaled to a sum of 1, or no weights. Raises ConfigError if they are invalid."""
        if not self.data_weights:
            return []
        try:
            weights = [float(text) for text in self.data_weights.split(",")]
        except ValueError:
            weights = []
        count, total = len(split_sources(self.data)), sum(weights)
        if len(weights) != count or not math.isfinite(total) or not all(one > 0 and one / total for one in weights):
            raise ConfigError(
                f"--data-weights {self.data_weights} does not fit --data, which names {count}. Pass one number above "
                "0 for each source, separated by commas."
            )
        return [weight / total for weight in weights]


READING_SETTINGS: Final = names_with(DataSettings, Trait.PER_SOURCE)
"""Settings with one value for all sources, or a line for each. `eval_data` is read like the first source."""
