"""Every settings file and variable in the repository is valid."""

import re
from pathlib import Path

import pytest

from isles.ops.settings import section_models
from isles.proto.config.loader import Override, resolve, variable_name
from isles.proto.errors import ConfigError

OTHER_TOML_FILES = {"cases.toml", "event_texts.toml", "pyproject.toml"}
"""TOML that holds no settings."""

VARIABLE = re.compile(r"^\s*-?\s*(ISLES_[A-Z_]+)\s*[:=]\s*(.*?)\s*(?:#.*)?$", re.MULTILINE)


def settings_files(text_files: list[Path]) -> list[Path]:
    return [path for path in text_files if path.suffix == ".toml" and path.name not in OTHER_TOML_FILES]


def compose_variables(root: Path) -> dict[str, dict[str, str]]:
    """Return each service's ISLES_* variables, relying on the file's two-space indentation."""
    text = (root / "docker-compose.yml").read_text(encoding="utf-8")
    text = re.sub(r"\$\{\w+:-([^}]*)\}", r'"\1"', text)  # as compose reads it with no variable set
    for name, value in re.findall(r'&([\w-]+) ("[^"]*")', text):  # YAML anchors of single values
        text = text.replace(f"&{name} ", "").replace(f"*{name}", value)
    services = re.split(r"^  ([a-z-]+):$", text.split("\nservices:\n")[1].split("\nnetworks:\n")[0], flags=re.MULTILINE)
    bodies = dict(zip(services[1::2], services[2::2], strict=True))
    return {name: {key: value.strip("\"'") for key, value in VARIABLE.findall(body)} for name, body in bodies.items()}


def test_every_settings_file_is_valid(text_files: list[Path]) -> None:
    for path in settings_files(text_files):
        assert resolve(section_models(), file=path).sections, path


def test_every_variable_of_the_compose_file_is_a_valid_setting(root: Path) -> None:
    services = compose_variables(root)
    assert services["keys"].pop("ISLES_BROKER__HEALTH_PORT") == services["broker"]["ISLES_BROKER__HEALTH_PORT"]
    assert not any(services.pop("keys").values())
    assert services.pop("prepare") == services.pop("follower") == services.pop("wait") == {}
    assert services.pop("rollback") == services.pop("relay") == {}
    assert services.pop("region-keys") == {"ISLES_WORKER__AWAIT_RUN": "true"}
    assert services.pop("progress") == services.pop("plan") == {}
    assert services.pop("worker") == {"ISLES_WORKER__INVITE": "/keys/worker.key"}
    regional = {f"{kind}-{region}" for kind in ("relay", "worker") for region in ("us", "eu", "asia", "au")}
    assert set(services) == {"broker", "outer", "evaluator", "dashboard", *regional}
    for name, variables in services.items():
        assert variables, name
        assert resolve(section_models(), environment=variables).stated, name


def test_every_setting_is_documented(root: Path) -> None:
    undocumented = [
        f"{section}.{name}"
        for section, model in section_models().items()
        for name, field in model.model_fields.items()
        if not field.description
    ]
    assert undocumented == []


def test_every_setting_can_be_a_variable() -> None:
    keys = [f"{section}.{name}" for section, model in section_models().items() for name in model.model_fields]
    assert len({variable_name(key) for key in keys}) == len(keys)


def test_defaults_round_trip_through_toml(tmp_path: Path) -> None:
    config = resolve(section_models())
    file = tmp_path / "resolved.toml"
    file.write_text(config.to_toml(), encoding="utf-8")
    assert resolve(section_models(), file=file).sections == config.sections


def test_every_section_refuses_an_unknown_key() -> None:
    for section in section_models():
        with pytest.raises(ConfigError, match="no_such_setting"):
            resolve(section_models(), flags=[Override(f"{section}.no_such_setting", "1", "a test")])
