"""The ranks of one worker, and the small collectives that keep their decisions equal."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.constants import default_pg_timeout

from isles.proto import errors
from isles.proto.errors import ConfigError, IslesError, UnreachableError
from isles.workers.settings import Parallel

TORCHRUN_VARIABLES: Final = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
ERRORS: Final = {
    name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, IslesError)
}

_Result = TypeVar("_Result")


@dataclass(frozen=True)
class Ranks:
    """This process's place in its worker. All methods are collective; a single process communicates nothing."""

    rank: int = 0
    size: int = 1
    group: dist.ProcessGroup | None = None
    """A gloo group, so that a decision never waits for a GPU."""

    def gather(self, *values: float) -> Tensor:
        """Return the values of all ranks as float64 (ranks, values)."""
        rows = torch.zeros(self.size, len(values), dtype=torch.float64)
        rows[self.rank] = torch.tensor(values, dtype=torch.float64)
        if self.size > 1:
            dist.all_gather(list(rows), rows[self.rank].clone(), group=self.group)
        return rows

    def leader_time(self, now: float) -> float:
        """Return the `now` of rank 0, so that a timeout expires on all ranks or on none."""
        return now if self.size == 1 else float(self._broadcast(torch.tensor([now], dtype=torch.float64)))

    def on_leader(self, action: Callable[[], Any]) -> Any:
        """Run `action` on rank 0. All ranks return its result, a JSON value, or raise its IslesError."""
        if self.size == 1:
            return action()
        data = bytearray()
        if self.rank == 0:
            try:
                outcome = ["", action()]
            except IslesError as error:
                outcome = [type(error).__name__, str(error)]
            data += json.dumps(outcome).encode()
        data = data.ljust(int(self._broadcast(torch.tensor([len(data)]))))
        self._broadcast(torch.frombuffer(data, dtype=torch.uint8))
        kind, value = json.loads(data)
        if kind:
            raise ERRORS.get(kind, IslesError)(value)
        return value

    def check_equal(self, settings: dict[str, Any]) -> None:
        """Raise ConfigError on a rank whose `settings`, JSON scalars, differ from those of rank 0."""
        for name, value in self.on_leader(lambda: settings).items():
            if settings.get(name) != value:
                raise ConfigError(
                    f"Rank {self.rank} has {name} = {settings.get(name)!r}, but rank 0 has {value!r}. Give all ranks "
                    "of a worker the same flags and files."
                )

    def in_turns(self, action: Callable[[], _Result]) -> _Result:
        """Run `action`, which must not communicate, on one rank of each machine at a time."""
        num_turns = int(self.gather(int(os.environ.get("LOCAL_WORLD_SIZE") or self.size)).max())
        for turn in range(self.rank % num_turns):
            self.gather(turn)
        result = action()
        for turn in range(self.rank % num_turns, num_turns):
            self.gather(turn)
        return result

    def _broadcast(self, values: Tensor) -> Tensor:
        dist.broadcast(values, 0, group=self.group)
        return values


SINGLE: Final = Ranks()


def count_ranks(parallel: Parallel) -> int:
    """Return this worker's number of ranks. Raises ConfigError if `parallel` is set outside a launcher."""
    if parallel == "none":
        return 1
    if missing := [name for name in TORCHRUN_VARIABLES if not os.environ.get(name)]:
        raise ConfigError(
            f"--parallel {parallel} needs the variable {missing[0]}. Start the worker with `torchrun "
            "--nproc-per-node N --no-python isles worker ...`, or use `isles up --ranks N`."
        )
    return int(os.environ["WORLD_SIZE"])


def store_prefix() -> str:
    """Return a key prefix for this attempt. torchrun's store survives a restart, with the addresses of dead ranks.

    Each machine counts its own restarts, so ranks on several machines cannot rely on equal counts.
    """
    is_local = os.environ.get("LOCAL_WORLD_SIZE") == os.environ["WORLD_SIZE"]
    return f"isles/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0') if is_local else 0}"


@contextmanager
def join_ranks(size: int, device: torch.device) -> Iterator[Ranks]:
    """Create the process groups. A lost connection between ranks in the block becomes an UnreachableError."""
    if size == 1:
        yield SINGLE
        return
    try:
        store, rank, _ = next(dist.rendezvous("env://", timeout=default_pg_timeout))  # type: ignore[attr-defined]
        store = dist.PrefixStore(store_prefix(), store)  # type: ignore[attr-defined]
        if device.type == "cuda":
            dist.init_process_group("nccl", store=store, rank=rank, world_size=size, device_id=device)
        else:
            dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
        yield Ranks(dist.get_rank(), size, dist.new_group(backend="gloo"))
    except RuntimeError as error:
        if not isinstance(error, dist.DistError) and "gloo/transport" not in str(error):
            raise
        raise UnreachableError(
            f"Rank {os.environ['RANK']} cannot reach another rank of its worker ({str(error).splitlines()[0]}). See "
            "the output of the other ranks, and restart all of them."
        ) from error
    dist.destroy_process_group()  # not after an error: NCCL would wait for the other ranks
