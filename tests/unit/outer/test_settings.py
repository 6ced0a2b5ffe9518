"""Tests for outer settings and default IDs."""

from typing import Any

import pytest
from pydantic import ValidationError

from isles.outer.screening.outliers import DEFAULT_LIMITS, Limits
from isles.outer.service import make_hello
from isles.outer.settings import OuterSettings, default_name
from isles.proto.run.ids import is_name


def test_every_setting_has_a_default_and_a_description() -> None:
    OuterSettings()  # nothing must be given
    assert all(field.description for field in OuterSettings.model_fields.values())


@pytest.mark.parametrize(
    ("fields", "word"),
    [
        ({"broker": "broker.example"}, "tcp://HOST:PORT"),
        ({"id": "No Name"}, "is not a valid name"),
        ({"run": "-"}, "is not a valid name"),
        ({"lost_seconds": 1.0, "list_seconds": 2.0}, "raise the first"),
        ({"quorum": 3}, "quorum"),
        ({"clip_factor": 1.5}, "0 or at least 2"),
        ({"clip_factor": 5.0, "reject_factor": 4.0}, "reject_factor must be at least clip_factor"),
    ],
)
def test_invalid_settings_are_refused_with_a_remedy(fields: dict[str, Any], word: str) -> None:
    with pytest.raises(ValidationError, match=word):
        OuterSettings(**fields)


def test_each_limit_can_be_lifted() -> None:
    settings = OuterSettings(
        clip_factor=0, reject_factor=0, weight_factor=0, max_token_rate_ratio=0, max_negative_cosine=1
    )
    assert settings.limits == Limits(0.0, 0.0, 0.0, 0.0, 1.0)
    assert OuterSettings().limits == DEFAULT_LIMITS


@pytest.mark.parametrize("host", ["gpu-7", "GPU-7.cluster.example", "-", "", "x" * 300, "a" * 50 + "-", "räk.de"])
def test_any_host_name_gives_a_valid_id(host: str) -> None:
    assert is_name(default_name(host, "0123456789abcdef"))


def test_default_ids_are_distinct() -> None:
    first, second = make_hello(OuterSettings()), make_hello(OuterSettings())
    assert first.id != second.id
    assert first.incarnation != second.incarnation


def test_an_explicit_id_is_used_in_hello() -> None:
    settings = OuterSettings(id="merger", region="eu", run="trial")
    hello = make_hello(settings)
    assert (hello.role, hello.id, hello.region, hello.run) == ("outer", "merger", "eu", "trial")
