"""The ranks of one worker, and the small collectives that keep their decisions equal.

The collectives use the same protocol as a `Learner` with several ranks (see `distributed.calls`). They have their own
channel, because a worker decides before it has a learner, and a learner that fails to start closes its channel.
"""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.constants import default_pg_timeout

from isles.proto.errors import ConfigError, HangError
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.distributed.connection import RANK_SECONDS, Tag
from isles.workers.learner.settings import Parallel

TORCHRUN_VARIABLES: Final = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


@dataclass(frozen=True)
class Ranks:
    """This process's place in its worker. All methods are collective; a single process communicates nothing."""

    rank: int = 0
    size: int = 1
    calls: Calls | None = None
    """None for a single process."""
    step_calls: Calls | None = None
    """Replaces `calls` in `gather`; see `in_steps`."""

    def in_steps(self) -> Ranks:
        """Return the ranks for training steps, where `gather` gives up on a hung rank despite its keep-alives."""
        if self.calls is None:
            return self
        return replace(self, step_calls=Calls(self.calls.channel.lane(Tag.CALLS, RANK_SECONDS)))

    def gather(self, *values: float) -> Tensor:
        """Return the values of all ranks as float64 (ranks, values)."""
        own = [float(value) for value in values]
        calls = self.step_calls or self.calls
        rows = [own] if calls is None else calls.call("gather", lambda: own, list)
        return torch.tensor(rows, dtype=torch.float64)

    def leader_time(self, now: float) -> float:
        """Return the `now` of rank 0, so that a timeout expires on all ranks or on none."""
        return float(self._call("leader_time", lambda _: now))

    def on_leader(self, action: Callable[[], Any]) -> Any:
        """Run `action` on rank 0. All ranks return its result, a JSON value, or raise its IslesError."""
        return json.loads(self._call("on_leader", lambda _: json.dumps(action())))

    def check_equal(self, settings: dict[str, Any]) -> None:
        """Raise ConfigError on a rank whose `settings`, JSON scalars, differ from those of rank 0."""
        for name, value in self.on_leader(lambda: settings).items():
            if settings.get(name) != value:
                raise ConfigError(
                    f"Rank {self.rank} has {name} = {settings.get(name)!r}, but rank 0 has {value!r}. Give all ranks "
                    "of a worker the same flags and files."
                )

    def in_turns[Result](self, action: Callable[[], Result]) -> Result:
        """Run `action`, which must not communicate, on one rank of each machine at a time."""
        num_turns = int(self.gather(int(os.environ.get("LOCAL_WORLD_SIZE") or self.size)).max())
        for turn in range(self.rank % num_turns):
            self.gather(turn)
        result = action()
        for turn in range(self.rank % num_turns, num_turns):
            self.gather(turn)
        return result

    def _call(self, name: str, lead: Callable[[list[Any]], Any], argument: Any = None) -> Any:
        """Run `lead` on rank 0 with the arguments of all ranks, and return its result everywhere."""
        return lead([argument]) if self.calls is None else self.calls.call(name, lambda: argument, lead)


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
    """Create the training's process group and connect the ranks. Its failure in the block is a HangError."""
    if size == 1:
        yield SINGLE
        return
    try:
        store, rank, _ = next(dist.rendezvous("env://", timeout=default_pg_timeout))  # type: ignore[attr-defined]
        store = dist.PrefixStore(store_prefix(), store)  # type: ignore[attr-defined]
        if device.type == "cuda":
            timeout = timedelta(seconds=RANK_SECONDS)  # NCCL's 10 minutes are too short for a rank that compiles
            dist.init_process_group("nccl", timeout=timeout, store=store, rank=rank, world_size=size, device_id=device)
        else:
            dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
        yield Ranks(rank, size, Calls(Channel(range(size), RANK_SECONDS)))
    except RuntimeError as error:
        if not isinstance(error, dist.DistError) and "gloo/transport" not in str(error):
            raise
        raise HangError(
            f"Rank {os.environ['RANK']} cannot reach another rank of its worker ({str(error).splitlines()[0]}). See "
            "the output of the other ranks, and restart all of them."
        ) from error
    dist.destroy_process_group()  # not after an error: NCCL would wait for the other ranks
