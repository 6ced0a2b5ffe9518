"""Complete an exported model with what its published folder has and `save_pretrained` does not write."""

import json
import re
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from safetensors import safe_open
from safetensors.torch import save_file

from isles.workers.learner.private_names import unloaded_keys_of

INDEX: Final = "model.safetensors.index.json"
SHARD: Final = "model-{:05}-of-{:05}.safetensors"


def copy_missing(files: Iterable[Path], folder: Path) -> None:
    """Copy the files that `folder` has no newer version of."""
    for path in files:
        if not (folder / path.name).exists():
            shutil.copyfile(path, folder / path.name)


def add_unused_weights(model: Any, published: Sequence[Path], folder: Path) -> None:
    """Add the published tensors that the model's class declares it does not load, such as multi-token prediction."""
    shards = sorted(folder.glob("model*.safetensors"))
    saved, stored = _tensor_files(shards), _tensor_files(published)
    if not saved.keys() <= stored.keys():  # saved under other names, so a missing name may be a trained tensor
        return
    patterns = unloaded_keys_of(model) or ()
    missing = stored.keys() - saved.keys() - model.state_dict().keys()
    if not (unused := sorted(name for name in missing if any(re.search(one, name) for one in patterns))):
        return
    sources = sorted({stored[name] for name in unused})
    names = [SHARD.format(number + 1, len(shards) + len(sources)) for number in range(len(shards) + len(sources))]
    for shard, name in zip(shards, names, strict=False):
        shard.rename(folder / name)
    for source, name in zip(sources, names[len(shards) :], strict=True):
        with safe_open(source, "pt") as file:
            tensors = {key: file.get_tensor(key) for key in unused if stored[key] == source}
            save_file(tensors, folder / name, {"format": "pt"})
    paths = [folder / name for name in names]
    index = {
        "metadata": {"total_size": sum(map(_tensor_bytes, paths))},
        "weight_map": {key: path.name for key, path in _tensor_files(paths).items()},
    }
    (folder / INDEX).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _tensor_files(paths: Iterable[Path]) -> dict[str, Path]:
    found: dict[str, Path] = {}
    for path in paths:
        with safe_open(path, "pt") as file:
            found |= dict.fromkeys(file.keys(), path)
    return found


def _tensor_bytes(path: Path) -> int:
    with path.open("rb") as file:
        return path.stat().st_size - 8 - int.from_bytes(file.read(8), "little")
