"""Seeds whose run finishes several times during the faults, and whose operator raises its budget each time."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from isles.brokers.base import events as broker
from isles.brokers.core import ledger
from isles.brokers.store.index import Index
from isles.proto.client.protocol import Answered, Client, Instruction, Send
from isles.proto.messages import (
    Alive,
    AskHeads,
    Done,
    Heads,
    Hello,
    LowerBudget,
    Message,
    RaiseBudget,
    RunState,
)
from isles.proto.run.budget_cuts import budget_order
from isles.proto.run.record import Budget, RunRecord

SEED_PERIOD: Final = 23
"""With SEED_OFFSET, selects the seeds. Some of them also have relays."""
SEED_OFFSET: Final = 15
BUDGETS: Final = (Budget(rounds=10), Budget(rounds=30), Budget(rounds=50), Budget(rounds=1 << 40))
"""The run's budgets in turn. The last is never reached."""
FINAL_POLLS: Final = 5
"""Polls for which the operator leaves a model final, so that late work can arrive."""


def is_ending_seed(seed: int) -> bool:
    return seed % SEED_PERIOD == SEED_OFFSET


@dataclass
class OperatorActor:
    """Raises the budget once the model is final, except for the second time, when it does not wait for the drain."""

    incarnation: str
    budget: Budget = BUDGETS[0]
    """The largest budget that the broker has acknowledged."""
    outbox: list[Send] = field(default_factory=list)
    _num_final: int = 0

    def __post_init__(self) -> None:
        self.client = Client(Hello(role="operator", id="operator", incarnation=self.incarnation))

    @property
    def is_done(self) -> bool:
        return self.budget == BUDGETS[-1]

    def start(self, now: float) -> None:
        self._handle(self.client.start(now), now)

    def receive(self, message: Message, payload: bytes | None, now: float) -> None:
        self._handle(self.client.handle(message, now, payload), now)

    def tick(self, now: float) -> None:
        """Advance the client's timers, and poll the run's state."""
        self._handle(self.client.tick(now), now)
        if not any(self.client.is_asking(kind) for kind in (AskHeads, RaiseBudget, LowerBudget)):
            self._handle(self.client.ask(AskHeads(), now), now)

    def _handle(self, instructions: list[Instruction], now: float) -> None:
        for instruction in instructions:
            match instruction:
                case Send():
                    self.outbox.append(instruction)
                case Answered(RaiseBudget() | LowerBudget() as ask, reply):
                    self._acknowledge(ask, reply)
                case Answered(_, Heads(run_state=RunState() as state)):
                    self._num_final += bool(state.final_versions)
                    if (change := self._choose(state)) is not None:
                        self._handle(self.client.ask(change, now), now)

    def _acknowledge(self, ask: Message, reply: Message) -> None:
        assert isinstance(ask, RaiseBudget)
        assert isinstance(reply, Done), f"a larger budget was refused: {reply}"
        self.budget, self._num_final = ask.budget, 0

    def _choose(self, state: RunState) -> Message | None:
        assert state.budget == self.budget, "an acknowledged budget was lost"
        if self._num_final >= FINAL_POLLS or (state.is_finished and self.budget == BUDGETS[1]):
            return RaiseBudget(budget=BUDGETS[BUDGETS.index(self.budget) + 1])
        return None


class EndingChecker:
    """Checks the end of a run against the instructions of each durable transaction."""

    def __init__(self, index: Index, record: RunRecord) -> None:
        self.num_unused = self.num_final = self.num_moved = 0
        self._index = index
        self._record = record
        self._num_versions = 0
        self._joined: set[str] = set()
        """Incarnations that joined while the budget was not spent."""
        self._draining: set[str] = set()
        """Incarnations with work that was accepted after the budget was spent."""
        self._is_final = False

    @property
    def _is_spent(self) -> bool:
        if (rounds := self._record.budget.rounds) is not None:
            return self._num_versions >= rounds
        heads = self._index.heads()
        tokens = sum(head.tokens_total for head in heads) / len(heads)
        return self._record.progress(tokens_merged=tokens, rounds_committed=sum(head.version for head in heads)) >= 1

    def observe(self, instructions: Iterable[broker.Instruction]) -> None:
        """Check the instructions of a transaction that has just become durable."""
        for instruction in sorted(instructions, key=lambda one: isinstance(one, broker.Send)):  # replies show changes
            match instruction:
                case broker.Log(event="run.changed", fields=fields):
                    self._on_change(is_by_operator="operator" in fields)
                case broker.Log(event=event, fields=fields):
                    self._on_event(event, str(fields.get("incarnation")))
                case broker.Send(message=Alive(run_state=state) | Heads(run_state=state)) if state is not None:
                    self._on_state(state)

    def _on_event(self, event: str, incarnation: str) -> None:
        match event:
            case "client.joined" if not self._is_spent:
                self._joined.add(incarnation)
            case "round.committed":
                assert not self._is_final, "the final model has changed"
                self._num_versions += 1
            case "contribution.accepted" if self._is_spent:
                assert not self._is_final, "work was accepted for a final model"
                assert incarnation in self._joined, "work was accepted from a learner that joined a finished run"
                self._draining.add(incarnation)
            case "contribution.unused":
                assert self._is_spent, "work was left unused before the budget was spent"
                assert self._is_final or incarnation not in self._draining, "the work of a draining learner is unused"
                self.num_unused += 1
            case "model.final":
                assert self._is_spent, "the model is final before the budget is spent"
                assert not any(self._index.num_pending().values()), "the model is final while work is pending"
                self._is_final = True
                self.num_final += 1

    def _on_change(self, *, is_by_operator: bool) -> None:
        old, was_spent = self._record, self._is_spent
        self._reopen()
        new = self._record
        before, after = (budget_order(one.budget.amount, one.budget_cuts) for one in (old, new))
        assert after > before, "a changed budget is not in the store"
        for cut, following in pairwise(new.budget_cuts):
            assert cut.start < following.start, "the cuts are out of order"
        if not is_by_operator:
            self.num_moved += 1
            assert not was_spent, "returning work has reopened a finished run"
            assert new.cooldown_from == old.cooldown_from is not None, "returning work has changed the schedule"
            was, cut = old.budget_cuts[-1], new.budget_cuts[-1]
            assert was.start <= cut.start < cut.after <= was.before, "a cooldown has moved out of its range"

    def follow_rollback(self, net_rounds: int) -> None:
        """Expect the run to reopen, unless the restored state has spent the budget too."""
        self._num_versions = net_rounds
        self._reopen()

    def _reopen(self) -> None:
        record = ledger.run_record(self._index)
        assert record is not None
        self._record = record
        self._is_final = False
        self._draining.clear()
        self._joined.update(learner.incarnation for learner in self._index.learners())

    def _on_state(self, state: RunState) -> None:
        expected = self._record.budget, self._record.budget_cuts, self._is_spent
        assert (state.budget, state.budget_cuts, state.is_finished) == expected, "a client received a wrong budget"
        if state.final_versions:
            heads = tuple(head.version for head in self._index.heads())
            assert state.final_versions == heads, "the final versions are not the newest"
        else:
            assert not self._is_final, "a final model was reopened without a larger budget"
