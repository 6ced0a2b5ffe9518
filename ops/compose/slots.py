"""Number the workers of a machine, and divide its GPUs and cores between them."""

import importlib
import itertools
import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from isles.ops.compose import mounts
from isles.ops.compose.share import Share
from isles.proto.auth.key_files import read_client_key
from isles.proto.config.loader import variable_name
from isles.proto.errors import ConfigError
from isles.proto.runtime.cores import available_cores, has_thread_variable, visible_cores
from isles.proto.runtime.file_locks import try_lock, wait_for_lock
from isles.workers.learner.settings import (
    EVALUATOR_DEVICE_VARIABLE,
    EVALUATOR_RANK_VARIABLE,
    RANK_VARIABLE,
    WORKER_DEVICES_VARIABLE,
    parse_device,
)

ANY_GPU: Final = "auto"
"""Stands for the devices `auto` and `cuda`, with which a worker's slot selects its GPU."""


class Slots:
    """Numbers the running workers from 0 with file locks, which the kernel releases when a worker dies."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder

    @contextmanager
    def hold(self) -> Iterator[int]:
        """Hold the lowest free slot and yield its number."""
        with ExitStack() as stack:
            with self._mutex():
                files = (stack.enter_context((self._folder / f"{n}.slot").open("a")) for n in itertools.count())
                number, file = next((n, file) for n, file in enumerate(files) if try_lock(file))
            os.set_inheritable(file.fileno(), True)
            yield number

    def count(self) -> int:
        """Count the slots that are held."""
        with self._mutex(), ExitStack() as stack:
            return sum(not try_lock(stack.enter_context(path.open("a"))) for path in self._folder.glob("*.slot"))

    @contextmanager
    def _mutex(self) -> Iterator[None]:
        """Keep `hold` from skipping a free slot that `count` is probing."""
        with (self._folder / "mutex").open("a") as file:
            wait_for_lock(file)
            yield


@contextmanager
def worker_slot(share: Share) -> Iterator[None]:
    """Number the workers of each device setting separately, so that the order of their starts changes no GPU's load."""
    device = _device_group(os.environ.get(variable_name("worker.device"), ""))
    with Slots(mounts.SLOTS_DIR if device == ANY_GPU else mounts.SLOTS_DIR / device).hold() as rank:
        # `--scale` is invisible in a container. While torch loads, replicas started with this one take their slots.
        importlib.import_module("torch" if share.script else "torch._dynamo")
        folders = {ANY_GPU: mounts.SLOTS_DIR} | {
            path.name: path for path in mounts.SLOTS_DIR.iterdir() if path.is_dir()
        }
        running = Counter({name: Slots(folder).count() for name, folder in folders.items()})
        num_workers = max(declared_workers(), running.total())
        if device != "cpu" and sys.modules["torch"].cuda.device_count():  # WORKER_MEMORY must not be divided
            _list_neighbours(share, running | Counter({device: rank + 1}))
        set_default(RANK_VARIABLE, rank)
        if invite := os.environ.get(variable_name("worker.invite")):
            with suppress(ConfigError):  # a learner's ID belongs to its key, so a new invite starts afresh
                set_default(
                    variable_name("worker.checkpoint_dir"), mounts.STORE_DIR / read_client_key(Path(invite)).name
                )
        set_default(variable_name("run.learners"), num_workers)
        if not has_thread_variable():  # the containers share the host's cores, but each has its own quota
            threads = min(available_cores(), max(1, visible_cores() // num_workers))
            set_default(variable_name("worker.threads"), threads)
        yield


def place_evaluator(share: Share) -> None:
    """Set the variables with which the evaluator chooses its device."""
    _list_neighbours(share, Counter())
    set_default(RANK_VARIABLE, declared_workers())  # the first GPU without a worker, if there is one


def _list_neighbours(share: Share, running: Counter[str]) -> None:
    """Set the variables that say who shares a device: the `running` workers, those yet to start, and the evaluator."""
    declared, settings = Counter[str](), iter(share.worker_devices)
    for count in os.environ.get("REPLICAS", "").split():
        declared[_device_group(next(settings, ""))] += int(count)
    # An override file may have given a running worker another device than the declared one.
    devices = [*running.elements(), *(declared - running).elements()][: max(declared.total(), running.total())]
    set_default(WORKER_DEVICES_VARIABLE, ",".join(sorted(devices, key=lambda name: name != ANY_GPU)))
    set_default(EVALUATOR_DEVICE_VARIABLE, share.evaluator_device)
    set_default(EVALUATOR_RANK_VARIABLE, declared.total())


def _device_group(setting: str) -> str:
    with suppress(ValueError):  # the worker reports an invalid setting
        return ANY_GPU if (device := parse_device(setting)) == "cuda" else device
    return ANY_GPU


def declared_workers() -> int:
    """Add up the replica counts that the compose file lists in REPLICAS."""
    return sum(int(count) for count in os.environ.get("REPLICAS", "").split())


def set_default(variable: str, value: int | str | Path) -> None:
    """Set a variable that is missing or empty, as Compose leaves one that the user has not set."""
    os.environ[variable] = os.environ.get(variable) or str(value)
