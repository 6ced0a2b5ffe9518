"""The files through which the processes of one job wait for each other, and hand over their results."""

import hashlib
import json
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch.distributed.tensor import DTensor

POLL_SECONDS: Final = 0.05
ALONE: Final = "alone"


def own_name() -> str:
    return os.environ.get("ISLES_WORKER__ID", ALONE)


def post(folder: Path, name: str, content: object) -> None:
    """Write a file that appears at once."""
    partial = folder / f"{name}.partial"
    partial.write_text(json.dumps(content))
    partial.replace(folder / name)


def collect(folder: Path, topic: str) -> dict[str, Any]:
    """Return what each process has posted as `NAME.topic`."""
    return {path.stem: json.loads(path.read_bytes()) for path in sorted(folder.glob(f"*.{topic}"))}


def meet(folder: Path, topic: str, count: int) -> dict[str, Any]:
    """Wait until `count` processes have posted on a topic, this one included. The job's time limit ends the wait."""
    post(folder, f"{own_name()}.{topic}", None)
    while len(posted := collect(folder, topic)) < count:
        time.sleep(POLL_SECONDS)
    return posted


def digest(state: Mapping[str, torch.Tensor]) -> str:
    """Hash the bits of a model's parameters and buffers."""
    hashed = hashlib.sha256()
    for tensor in state.values():
        whole = tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
        hashed.update(whole.cpu().double().numpy().tobytes())
    return hashed.hexdigest()[:12]
