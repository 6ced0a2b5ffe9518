"""Decide from settings and files whether a script has a run, so that it never trains alone by accident."""

import json
import os
import shlex
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from isles.proto.config.loader import variable_name
from isles.workers.learner.checkpoint import INDEX_NAME
from isles.workers.learner.environment import FROM_ENV
from isles.workers.learner.session.trial_report import TRIAL_VARIABLE

RUN_ARGUMENTS: Final = ("broker", "invite", "key", "run", "rejoin", "connect")
RUN_SETTINGS: Final = ("run.id", *(f"worker.{one}" for one in ("broker", "relay", "invite", "key", "id", "region")))
STORE_INDEX: Final = "store/index.sqlite"
"""Below the folder of `isles broker`, and below a run folder."""


def is_configured(arguments: Mapping[str, Any]) -> bool:
    """Return whether these arguments of `Learner`, or the environment, name a run or the way to one."""
    has_variable = any(map(os.environ.get, (TRIAL_VARIABLE, *map(variable_name, RUN_SETTINGS))))
    return has_variable or any(arguments.get(name) not in (None, "", FROM_ENV) for name in RUN_ARGUMENTS)


def find_local_run(checkpoint_dir: Path | None) -> Path | None:
    """Return a run's checkpoint folder, a broker's store here, or the folder of this script's unfinished run."""
    return next(_local_runs(checkpoint_dir), None)


def _local_runs(checkpoint_dir: Path | None) -> Iterator[Path]:
    if checkpoint_dir is not None:
        for pattern in (INDEX_NAME, f"*/{INDEX_NAME}"):
            yield from (index.parent for index in checkpoint_dir.glob(pattern))
    yield from (index.parent for index in Path().glob(STORE_INDEX))
    for index in (*Path().glob(f"*/{STORE_INDEX}"), *Path().glob(f"runs/*/{STORE_INDEX}")):
        if _is_of_this_script(folder := index.parents[1]) and not _is_finished(folder):
            yield folder


def _is_of_this_script(folder: Path) -> bool:
    """Return False only for a run of the built-in trainer, or of a command that names other Python files."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        if not json.loads((folder / "state.json").read_bytes())["has_script"]:
            return False
    with suppress(OSError, ValueError):
        words = shlex.split((folder / "logs/script-command").read_text(encoding="utf-8"))
        scripts = {Path(word).name for word in words if word.endswith(".py")}
        return not scripts or Path(sys.argv[0]).name in scripts
    return True


def _is_finished(folder: Path) -> bool:
    with suppress(OSError, ValueError, LookupError, TypeError):
        return bool(json.loads((folder / "summary.json").read_bytes())["status"] == "finished")
    return False
