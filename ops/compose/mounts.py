"""The folders and files that the compose files give to a container."""

import os
from pathlib import Path
from typing import Final

from isles.ops import advice

ROOT: Final = advice.container_root()
KEYS_DIR: Final = ROOT / "keys"
"""A service's private volume. The service `keys` has all of them below it, each under its service's name."""
PROJECT_DIR: Final = ROOT / "project"
"""In the service `keys`: the host folder with the compose files and `.env`."""
ENV_MASK: Final = ROOT / "masks/env"
"""The link on which the compose file mounts /dev/null."""
INVITE_MASK: Final = ROOT / "masks/invite"
"""The same for the invite of a region on its own machine."""
STORE_DIR: Final = ROOT / "data"
LAST_SETTINGS: Final = ROOT / "checkpoints/_settings.json"
"""In the service `prepare`. The store's own volume may hold no other file."""
OWNER_FILE: Final = ROOT / "checkpoints/_owner.json"
"""In the services `keys` and `prepare`: the clone whose run the volumes hold."""
INPUT_DIR: Final = ROOT / "input"
"""Mount point of the host folder with local models, data and tasks."""
DATA_DIR: Final = ROOT / "dataset"
"""Mount point of the host's DATA_DIR, or else of /dev/null."""
INPUT_VIEW: Final = ROOT / "masks/input"
"""The input folder, in which the links into DATA_DIR work. The service `keys` writes it."""
DATA_PLACE: Final = ROOT / "masks/data"
"""The link on which the compose file mounts DATA_DIR for the workers once more."""
SLOTS_DIR: Final = ROOT / "data/_slots"
"""In the checkpoint volume, which all workers share. No learner ID starts with an underscore."""
RESULT_DIR: Final = ROOT / "results"
"""Mount point of the host folder for the model and the summary."""
MODELS_DIR: Final = ROOT / "data/models"
"""The evaluator's models, which the follower mounts at the same path."""
SAVED_DIR: Final = ROOT / "saved"
"""In the service `prepare`: the evaluator's volume."""
SCRIPT_DIR: Final = ROOT / "checkpoints/_script"
"""In the checkpoint volume: what the scripts of a machine share, such as their working directory."""
ENVIRONMENTS_DIR: Final = ROOT / "cache/environments"
FINISHED_FILE: Final = ROOT / "tmp/run-finished"
"""In no volume, so that it belongs to one container. It survives a reboot."""


def input_folder() -> Path:
    """Return the view of the input folder, or the folder itself until the service `keys` has written one."""
    return INPUT_VIEW if os.path.isdir(INPUT_VIEW) else INPUT_DIR
