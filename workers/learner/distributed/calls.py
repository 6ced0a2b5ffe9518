"""Run a collective call on the leader, while the other ranks carry out its operations.

    follower                                leader
    call name, argument, stop flag    ->    runs the single-process code
    executes each operation           <-    operation, as often as that code needs the model
    returns or raises                 <-    result or error

Only the leader decides, so arrival times and clocks cannot make the ranks disagree. `Learner` and the built-in
worker coordinate their ranks only through `Calls.call`. In it, all of the leader's work runs in `_lead`, while the
other ranks wait in `_follow`.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from isles.proto import errors
from isles.proto.errors import IslesError, UsageError
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.distributed.connection import RANK_SECONDS, Tag

ERRORS: Final = {
    name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, IslesError)
}


class Calls:
    """One rank's end of the protocol. An isles error is raised on all ranks; any other one closes the channel."""

    def __init__(self, channel: Channel, should_stop: Callable[[], bool] = lambda: False) -> None:
        self.channel = channel
        self.stop_requested = False
        self._punctual = channel.lane(Tag.CALLS, RANK_SECONDS)
        self._should_stop = should_stop
        self._operations: dict[str, Callable[..., Any]] = {}

    def register(self, *operations: Callable[..., Any]) -> None:
        """Allow the leader to run these methods on this rank."""
        self._operations |= {one.__name__: one for one in operations}

    def call(
        self, name: str, prepare: Callable[[], Any], lead: Callable[[list[Any]], Any], *, is_step: bool = False
    ) -> Any:
        """Run `prepare` on each rank and `lead` with their results on the leader. Return its result on all ranks.

        Any rank may be busy for as long as it needs, except that a follower must not be late for a step. It has hung
        then, since it was in the same backward pass as the leader.
        """
        channel = self.channel
        with self.channel.closing_on_error():
            arriving = self._punctual if is_step and channel.is_leader else channel
            arrivals = arriving.gather([name, bool(self._should_stop()), _attempt(prepare)])
            if channel.is_leader:
                outcome = _attempt(self._lead, arrivals, lead)
                if not channel.is_closed:
                    channel.broadcast(["end", self.stop_requested, outcome])
            else:
                outcome = self._follow()
        return _result(outcome)

    def ask(self, operation: Callable[..., Any], *arguments: Any) -> list[Any]:
        """On the leader: run an operation that does not communicate on all ranks, and return their results."""
        with self.channel.closing_on_error():
            self.channel.broadcast(["ask", operation.__name__, arguments])
            outcomes = self.channel.gather(_attempt(operation, *arguments))
        return self._results(outcomes)

    def run(self, operation: Callable[..., None], *arguments: Any, **leader_only: Any) -> None:
        """On the leader: run an operation that moves tensors on all ranks."""
        with self.channel.closing_on_error():
            self.channel.broadcast(["run", operation.__name__, arguments])
            operation(*arguments, **leader_only)

    def poll_stop(self) -> bool:
        """On the leader: return whether any rank wants to stop. This also notices dead ranks during a long wait."""
        self.channel.broadcast(["stop"])
        self.stop_requested |= any(self.channel.gather(self._should_stop()))
        return self.stop_requested

    def _lead(self, arrivals: list[Any], lead: Callable[[list[Any]], Any]) -> Any:
        names, stops, outcomes = zip(*arrivals, strict=True)
        self.stop_requested |= any(stops)
        if len(set(names)) > 1:
            raise UsageError(
                f"The ranks called different methods: {dict(zip(self.channel.ranks, names, strict=True))}. "
                "Make the same calls on every rank, and give each the same number of batches."
            )
        return lead(self._results(outcomes))

    def _follow(self) -> Any:
        while True:
            match self.channel.broadcast():
                case ["ask", name, arguments]:
                    self.channel.gather(_attempt(self._operations[name], *arguments))
                case ["run", name, arguments]:
                    self._operations[name](*arguments)
                case ["stop"]:
                    self.channel.gather(bool(self._should_stop()))
                case ["end", stop_requested, outcome]:
                    self.stop_requested = stop_requested
                    return outcome

    def _results(self, outcomes: Sequence[Any]) -> list[Any]:
        return [_result(one, f"Rank {rank}: ") for rank, one in zip(self.channel.ranks, outcomes, strict=True)]


def _attempt(function: Callable[..., Any], *arguments: Any) -> list[Any]:
    """Return None and the result, or the class name and text of an isles error."""
    try:
        return [None, function(*arguments)]
    except IslesError as error:
        return [next(kind.__name__ for kind in type(error).__mro__ if kind.__name__ in ERRORS), str(error)]


def _result(outcome: Sequence[Any], prefix: str = "") -> Any:
    kind, value = outcome
    if kind is not None:
        raise ERRORS[kind](prefix + value)
    return value
