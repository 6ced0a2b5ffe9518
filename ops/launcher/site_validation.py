"""Choose the validation data of each site that `isles up` starts with data of its own."""

import tomllib
from collections.abc import Mapping

import click

from isles.ops.launcher.defining_site import has_private_data
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config
from isles.proto.errors import ConfigError
from isles.proto.runtime.text_files import decode_text


def with_site_validation(
    config: Config, earlier: Mapping[str, str], given: Mapping[str, str], started: RunFolder | None
) -> dict[str, str]:
    """Return the per-worker settings, with an empty `eval_data` for the sites that must not inherit `--eval-data`.

    Args:
        config: The settings of this start.
        earlier: The per-worker settings of the last start, such as `eu-0.data`.
        given: Those of this command.
        started: The run's folder, if the run has started.

    Raises:
        ConfigError: If the workers of a site would validate on different data.
    """
    kept = {key: value for key, value in earlier.items() if started or value or not key.endswith(".eval_data")}
    settings = {**kept, **given}
    if not has_private_data(config):
        return settings
    if getattr(config.sections["task"], "eval_data", ""):
        # Such sites of a run from before 0.6.0 have trained on all their rows, so none can be held out now.
        inheriting = set(_without_eval_data(earlier).values()) if started and _had_eval_data(started) else set()
        for worker, data in _without_eval_data(settings).items():
            if data not in inheriting:
                settings[f"{worker}.eval_data"] = ""
                continue
            click.echo(
                f"warning: the site of {worker} validates on --eval-data, as it has so far in this run. For figures on "
                f"its own data, pass --set worker.{worker}.eval_data=FILE with rows that it has not trained on.",
                err=True,
            )
    _check_sites_agree(config, settings)
    return settings


def _without_eval_data(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the data of each worker that has its own, but no setting for validation data."""
    data = {key.removesuffix(".data"): value for key, value in settings.items() if key.endswith(".data")}
    return {worker: path for worker, path in data.items() if f"{worker}.eval_data" not in settings}


def _had_eval_data(folder: RunFolder) -> bool:
    if not folder.config.exists():  # a restored backup
        return False
    text = decode_text(folder.config.read_bytes(), folder.config)
    return bool(tomllib.loads(text).get("task", {}).get("eval_data"))


def _check_sites_agree(config: Config, settings: Mapping[str, str]) -> None:
    """Any worker may validate for its site, which is the workers of a region that read the same data."""
    shared = getattr(config.sections["task"], "eval_data", "")
    firsts: dict[tuple[str, str | None], str] = {}
    for worker, region in config.section("up", UpSettings).worker_ids.items():
        first = firsts.setdefault((region, settings.get(f"{worker}.data")), worker)
        if settings.get(f"{worker}.eval_data", shared) != settings.get(f"{first}.eval_data", shared):
            raise ConfigError(
                f"The workers {first} and {worker} are one site, but have different validation data. Give both the "
                "same --set worker.NAME.eval_data=FILE."
            )
