"""A private connection between the ranks of one learner or worker.

It is a Gloo group that torch's registry does not know, so it cannot disturb the order of the training's collectives and
needs nothing from ranks outside the learner. Waiting on it occupies no GPU and starts no NCCL watchdog. When a rank
dies or closes it, the ranks that wait for that one fail at once. A rank that is busy is waited for as long as it sends
keep-alives (see `connection`). Messages are msgpack.
"""

import copy
import secrets
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final

import msgpack
import torch
from torch import distributed as dist

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import HangError, UsageError
from isles.proto.runtime.digests import digest_of
from isles.workers.learner import private_names
from isles.workers.learner.distributed.connection import RANK_SECONDS, Connection, Tag

LEADER: Final = 0
"""The leader's index among the ranks. DDP takes its buffers from the same rank."""
WAIT_SECONDS_MAX: Final = 1e8
"""Replaces an infinite timeout, which Gloo cannot represent."""
POLL_SECONDS: Final = 0.02
FRAME_BYTES: Final = 1024
"""Size of a message's first transfer. The messages of an ordinary step need no second one."""
LENGTH_BYTES: Final = 8
SURROGATES: Final = "surrogatepass"
"""Lets a text name a file whose name is not UTF-8."""
ABSENT: Final = "-"
"""Stands for a nonce or digest that a rank has not published."""


class Channel:
    """Moves messages and host tensors between ranks, which it addresses by their index in `ranks`.

    One thread at a time may use it. Other threads need a `lane`.
    """

    def __init__(self, ranks: Sequence[int], timeout_seconds: float) -> None:
        """Connect the global `ranks`. Raises UsageError if one of them does not do the same in time."""
        self.ranks = tuple(ranks)
        self.index = self.ranks.index(dist.get_rank())
        self.is_leader = self.index == LEADER
        self.followers = range(1, len(ranks))
        self._tag: int = Tag.CALLS
        self._num_verdicts = 0
        self._wait_seconds = WAIT_SECONDS_MAX
        try:
            self._store = _meet(self.ranks, timeout_seconds)
            gloo = dist.ProcessGroupGloo(self._store, self.index, len(ranks), timedelta(seconds=RANK_SECONDS))
        except RuntimeError as error:
            raise HangError(
                f"Ranks {list(ranks)} could not connect to each other ({error}). Check that all are running, and set "
                "GLOO_SOCKET_IFNAME to a network interface that they share."
            ) from error
        self.connection = Connection(gloo, self.followers if self.is_leader else [LEADER])
        weakref.finalize(self, self.connection.close)  # also at the interpreter's exit

    def share_verdict(self, judge: Callable[[], bool]) -> bool:
        """Return the leader's result of `judge`. The leader does not wait, so it may be the only rank that asks."""
        self._num_verdicts += 1
        key = f"verdict {self._num_verdicts}"
        if self.is_leader:
            self._store.set(key, str(int(judge())))
        self._store.wait([key], timedelta(seconds=RANK_SECONDS))
        return bool(int(self._store.get(key)))

    def lane(self, tag: int, wait_seconds: float = WAIT_SECONDS_MAX) -> Channel:
        """Return a channel on the same sockets for the messages with this tag. Closing either closes both.

        `wait_seconds` limits its waits even for a rank that sends keep-alives.
        """
        lane = copy.copy(self)
        vars(lane).update(_tag=tag, _wait_seconds=wait_seconds)
        return lane

    @property
    def is_closed(self) -> bool:
        return self.connection.gloo is None

    def close(self) -> None:
        """Close the sockets. Idempotent."""
        self.connection.close()

    @contextmanager
    def closing_on_error(self) -> Iterator[None]:
        """Close the channel if this rank leaves an exchange halfway, so that no other one keeps waiting."""
        try:
            yield
        except BaseException:
            self.close()
            raise

    def broadcast(self, value: Any = None) -> Any:
        """Return the leader's value on every rank."""
        if not self.is_leader:
            return self._receive_messages([LEADER])[0]
        self._send_message(value, self.followers)
        return value

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's value on the leader, and an empty list elsewhere."""
        if self.is_leader:
            return [value, *self._receive_messages(self.followers)]
        self._send_message(value, [LEADER])
        return []

    def send(self, tensors: Mapping[int, torch.Tensor]) -> None:
        """Send a contiguous host tensor to each of these ranks."""
        self._transfer(tensors, is_sending=True)

    def receive(self, tensors: Mapping[int, torch.Tensor]) -> None:
        """Fill a contiguous host tensor from each of these ranks."""
        self._transfer(tensors, is_sending=False)

    def _transfer(self, tensors: Mapping[int, torch.Tensor], *, is_sending: bool) -> None:
        """Start the transfers and wait for them. Any failure closes the channel, so that it spreads."""
        if (gloo := self.connection.gloo) is None:
            raise self._lost("the connection is closed")
        move, timeout = gloo.send if is_sending else gloo.recv, timedelta(seconds=self._wait_seconds)
        tag = self.connection.gloo_tag(self._tag)
        try:
            for work in [move([one], peer, tag) for peer, one in tensors.items() if one.numel()]:
                work.wait(timeout)
        except BaseException as error:
            self.close()
            if isinstance(error, RuntimeError):
                raise self._lost(str(error).partition(". ")[0]) from error
            raise

    def _lost(self, reason: str) -> HangError:
        return HangError(
            f"Rank {self.ranks[self.index]} lost another rank of its worker ({reason}). See the other ranks' output "
            "for the cause, and restart all of them."
        )

    def _send_message(self, value: Any, peers: Sequence[int]) -> None:
        body = msgpack.packb(value, unicode_errors=SURROGATES)
        data = bytearray(len(body).to_bytes(LENGTH_BYTES) + body).ljust(FRAME_BYTES)
        self.send(dict.fromkeys(peers, torch.frombuffer(data, dtype=torch.uint8, count=FRAME_BYTES)))
        if len(data) > FRAME_BYTES:
            self.send(dict.fromkeys(peers, torch.frombuffer(data, dtype=torch.uint8, offset=FRAME_BYTES)))

    def _receive_messages(self, peers: Sequence[int]) -> list[Any]:
        frames = {peer: bytearray(FRAME_BYTES) for peer in peers}
        self.receive({peer: torch.frombuffer(frame, dtype=torch.uint8) for peer, frame in frames.items()})
        values = []
        for peer, frame in frames.items():
            end = LENGTH_BYTES + int.from_bytes(frame[:LENGTH_BYTES])
            body = frame[LENGTH_BYTES:end]
            if end > FRAME_BYTES:
                rest = torch.empty(end - FRAME_BYTES, dtype=torch.uint8, device=HOST)
                self.receive({peer: rest})
                body += rest.numpy().tobytes()
            values.append(msgpack.unpackb(body, strict_map_key=False, unicode_errors=SURROGATES))
        return values


def _meet(ranks: Sequence[int], timeout_seconds: float) -> Any:
    """Wait until all ranks have come, and return a part of the job's store that no earlier learner has used.

    torchrun keeps the store across restarts, so any entry may be stale. Each rank therefore publishes a new nonce and
    a digest of all nonces that it sees. Only a rank that is here now can have the same digest.
    """
    c10d: Any = dist.distributed_c10d
    default = private_names.default_store()
    store = c10d.PrefixStore(f"isles/{digest_of(repr(ranks).encode())}", default)
    own, nonce, published = dist.get_rank(), secrets.token_hex(16), ABSENT
    store.set(str(own), f"{nonce} {published}")
    deadline = time.monotonic() + timeout_seconds
    while True:
        entries = [store.get(key).decode() if store.check([key]) else ABSENT for key in map(str, ranks)]
        seen = digest_of(repr([entry.split()[0] for entry in entries]).encode())
        if seen != published:
            store.set(str(own), f"{nonce} {seen}")
            published = seen
        missing = [rank for rank, entry in zip(ranks, entries, strict=True) if rank != own and not entry.endswith(seen)]
        if not missing:
            return c10d.PrefixStore(seen, store)
        if time.monotonic() >= deadline:
            store.set(str(own), f"{nonce} {ABSENT}")
            raise UsageError(
                f"Ranks {missing} did not start a Learner within {timeout_seconds:g} s, but they train one model with "
                f"rank {own}. Create, start and step the Learner on every rank, or raise join_timeout_seconds."
            )
        time.sleep(POLL_SECONDS)
