"""Does to the model what the session orders, in the training thread, between two inner steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch.optim import Optimizer

from isles.proto.errors import ConfigError, FencedError, RefusedError, UnreachableError, UsageError
from isles.proto.ids import ContributionId
from isles.proto.observability.logs import Logger
from isles.proto.runtime.clock import Clock
from isles.workers.checkpoint import Checkpoint
from isles.workers.comm.delta_encoding import Encode
from isles.workers.comm.queues import Forget, Mailbox, Want
from isles.workers.comm.thread import Courier
from isles.workers.sync.delta_buffers import Accounts
from isles.workers.sync.events import (
    ApplyVersion,
    AskVersion,
    Await,
    Boundary,
    Event,
    ForgetPayload,
    FragmentSpoiled,
    Instruction,
    Log,
    PayloadEncoded,
    PayloadFailed,
    Reset,
    Stop,
    TakeAccount,
)
from isles.workers.sync.state_machine import NOT_FINITE, Session
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import BufferSlot
from isles.workers.tensors.optimizer_copies import Shadows
from isles.workers.tensors.snapshots import Copies

AWAIT_SECONDS: Final = 120.0
"""Longest wait of a deterministic run for the version it has to apply: a round takes far less, a stuck one for ever."""
SLICE_SECONDS: Final = 0.2
"""Longest wait without a look at whether to stop."""

SPOILED: Final = f"{NOT_FINITE}: NaN or infinity in the live values"
"""Why a fragment is reset before anything of it was offered."""


class Performer:
    """Brings facts from the courier to the session, and its orders to the model. Belongs to the training thread."""

    def __init__(
        self,
        session: Session,
        flat: FlatModel,
        optimizer: Optimizer,
        buffers: Mapping[str, BufferSlot],
        *,
        should_stop: Callable[[], bool],
        clock: Clock,
        log: Logger,
    ) -> None:
        """`buffers` are all those of the model's state, by name; checkpoints have them. `should_stop` ends waits."""
        self._session = session
        self._flat = flat
        self._optimizer = optimizer
        self._buffers = buffers
        self._should_stop = should_stop
        self._clock = clock
        self._log = log
        self.accounts = Accounts(flat, session.sync)
        self.copies = Copies(flat, optimizer, clock)
        self.shadows = Shadows(optimizer)
        self._encoding: set[ContributionId] = set()
        """Contributions whose payload is being made."""
        self._awaited: set[int] = set()
        self._is_looking = False
        self.is_torn = False
        """Whether the session believes something that was not done: a call is under way, or an exception ended one."""
        self._courier: Courier
        self._mailbox: Mailbox

    @property
    def courier(self) -> Courier:
        """Where facts come from and copies go; it is made after a checkpoint was restored."""
        return self._courier

    @courier.setter
    def courier(self, courier: Courier) -> None:
        self._courier, self._mailbox = courier, courier.mailbox

    def start(self) -> None:
        """From now on the inner optimizer is listened to."""
        self.copies.start()
        self.shadows.start()

    def close(self) -> None:
        """Leaves it alone; idempotent. What the session orders is still done."""
        self.shadows.close()
        self.copies.close()

    # ---------------------------------------------------------------------------------------------------------- facts

    def take_mail(self) -> None:
        """Tells the session what the courier has for it. Raises what ended the courier."""
        if self._mailbox.failure is not None:
            raise self._mailbox.failure
        was_torn, self.is_torn = self.is_torn, True  # for a checkpoint: what is taken and not told is lost
        for fact in self._mailbox.take():
            if isinstance(fact, PayloadEncoded | PayloadFailed):
                self._encoding.discard(fact.id)
                if isinstance(fact, PayloadEncoded) and not fact.is_zero:
                    continue  # the session would do nothing, and its code is out of the caches by now
            self.tell(fact)
        self.is_torn = was_torn

    def take_step(self, tokens: int, seconds: float, cursor: Mapping[int, int]) -> None:
        """One inner step is done. Most ask for nothing, and touch little: all of this is out of the caches by now."""
        if self.is_torn:
            raise self._torn()
        self.is_torn = True
        if not self._mailbox.is_quiet:
            self.take_mail()
        if not tokens:
            self._look_at_buffers()
        if not self._session.count_step(tokens, seconds, cursor):
            self.tell(Boundary())
            self._wait_if_told()
        self.is_torn = False

    def settle(self, *news: Event) -> None:
        """Does what can be done without a further inner step, after telling `news`; for waits and drains."""
        if self.is_torn:
            raise self._torn()
        self.is_torn = True
        self.take_mail()
        for event in (*news, Boundary()):
            self.tell(event)
        self.is_torn = False

    def _torn(self) -> Exception:
        """After a call that ended halfway: what is handed in now might undo the work of others."""
        return self._mailbox.failure or UsageError(
            f"a step of learner {self._session.learner} was interrupted halfway, so that its books and its parameters "
            "may disagree: end this process, and start again from the last checkpoint"
        )

    def tell(self, event: Event) -> None:
        """Tells the session one thing and does what it orders."""
        if instructions := self._session.handle(event, self._clock.now()):
            self.perform(instructions)

    def _wait_if_told(self) -> None:
        """A deterministic run applies each version at its own step, and waits for it there, unless it is to stop."""
        if not self._awaited:
            return
        deadline = self._clock.now() + AWAIT_SECONDS
        while self._awaited and not self._should_stop():
            self._wait(deadline, f"the version with this learner's contribution to fragment {min(self._awaited)}")
            self.take_mail()
            self._awaited.clear()
            self.tell(Boundary())

    def _wait(self, deadline: float, what: str) -> None:
        """Returns when there is mail, or a stop was requested. Raises UnreachableError after the deadline."""
        while not self._mailbox.wait(min(SLICE_SECONDS, deadline - self._clock.now())):
            if self._clock.now() < deadline:
                if self._should_stop():
                    return
                continue
            raise UnreachableError(
                f"{what} did not come within {AWAIT_SECONDS:g} s, and there is no way on without it: are broker and "
                "outer running?"
            )

    # ---------------------------------------------------------------------------------------------------------- orders

    def perform(self, instructions: Sequence[Instruction]) -> None:
        """Does what the session orders. Raises FencedError or RefusedError if that is to stop."""
        is_spoiled = False
        for one in instructions:
            match one:
                case TakeAccount():
                    self._take_account(one)
                case ApplyVersion():
                    self._apply(one)
                case Reset():
                    self._reset(one)
                    is_spoiled |= one.is_not_finite
                case AskVersion(fragment=fragment):
                    self._courier.submit(Want(fragment))
                case ForgetPayload(id=closed):
                    self._mailbox.open_fragments.discard(closed.fragment)
                    self._courier.submit(Forget(closed), is_urgent=False)
                case Await(fragment=fragment):
                    self._awaited.add(fragment)
                case Log(level=level, event=event, fields=fields):
                    getattr(self._log, level)(event, **fields)
                case Stop(is_fenced=is_fenced, text=text):
                    failure = (FencedError if is_fenced else RefusedError)(text)
                    self._mailbox.fail(failure)  # so that a further call says the same
                    raise failure
        if is_spoiled:
            self._look_for_spoiled()

    def _take_account(self, order: TakeAccount) -> None:
        """The one copy: live parameters to the host. The courier computes U from it and from the anchor.

        Wherever that can be it is taken on another thread, before the parameters change.
        """
        account = self.accounts.lend(order.id)
        self._encoding.add(order.id)
        self._mailbox.open_fragments.add(order.fragment)
        self.copies.take(order.fragment, lambda theta: self._courier.submit(Encode(order, account, theta)))

    def _apply(self, order: ApplyVersion) -> None:
        """The courier has taken the version into the account; now the live parameters follow."""
        self.copies.finish()
        with self.shadows.following(self._flat.parameters(order.fragment)):
            unneeded = self.accounts.follow(order.fragment, is_own=order.subtract is not None)
        self.copies.let_go(order.fragment, unneeded)

    def _reset(self, order: Reset) -> None:
        self._courier.estimate = None  # it counts the work that is discarded here
        self.copies.finish()
        parameters = self._flat.parameters(order.fragment)
        is_spoiled = order.is_not_finite or not self._flat.is_finite(order.fragment)  # a checkpoint may be, too
        with self.shadows.following(parameters):
            self.accounts.reset(order.fragment)
        if is_spoiled:
            self.shadows.forget(parameters)

    def _look_for_spoiled(self) -> None:
        """NaN in one fragment comes back through the gradients unless every spoiled fragment is reset with it."""
        if self._is_looking:
            return
        self._is_looking = True
        for fragment in self.accounts:
            if not self._flat.is_finite(fragment):
                self.tell(FragmentSpoiled(fragment, SPOILED))
        self.tell(Boundary())
        self._is_looking = False

    def _look_at_buffers(self) -> None:
        """A step of no tokens was skipped, mostly for NaN, which its forward pass may have left in buffers.

        A model that uses them while it trains would find it there at every step until the next contribution.
        """
        last = self._flat.fragments[-1]
        if last.is_buffers and not self._flat.is_finite(last.fragment_id):
            self.tell(FragmentSpoiled(last.fragment_id, SPOILED))

    # ---------------------------------------------------------------------------------------------------- checkpoints

    def cut(
        self, learner: str, incarnation: str, run: str, manifest_digest: str, tokens: int, *, is_last: bool = False
    ) -> Checkpoint | None:
        """Copies everything at this boundary; None while a payload is still being encoded: try at the next one.

        Nothing new is contributed in between, so that will be soon. The last cut waits instead, and those of a
        deterministic run.
        """
        if self._encoding:
            self.take_mail()
        deadline = self._clock.now() + AWAIT_SECONDS
        while self._encoding and (is_last or self._session.sync.is_deterministic):
            self._wait(deadline, "a payload of this worker's courier")
            self.take_mail()
        self._session.hold_contributions(is_held=bool(self._encoding))
        accounts = {} if self._encoding else self.accounts.snapshots()
        if self._encoding or self.accounts.is_torn:
            return None
        books = self._session.checkpoint_books()
        opened = [one.open.id for one in books if one.open is not None and one.open.has_payload]
        lives: dict[str, torch.Tensor] = {}
        lags: dict[str, torch.Tensor] = {}
        for fragment in accounts:
            for kept, found in zip((lives, lags), self._flat.rounded(fragment), strict=True):
                kept.update(found)
        return Checkpoint(
            learner=learner,
            run=run,
            manifest_digest=manifest_digest,
            incarnation=incarnation,
            num_steps=self._session.num_steps,
            tokens=tokens,
            cursor=dict(self._session.cursor),
            books=books,
            thetas={fragment: self._flat.gather(fragment) for fragment in accounts},
            anchors={fragment: account.anchor for fragment, account in accounts.items()},
            residuals={fragment: one.residual for fragment, one in accounts.items() if one.residual is not None},
            anchor_versions={fragment: account.version for fragment, account in accounts.items()},
            subtracted=tuple(named.fragment for named in opened if accounts[named.fragment].open != named),
            payloads={named: self._courier.payloads[named] for named in opened},
            lives=lives,
            lags=lags,
            buffers={name: one for name, slot in self._buffers.items() if (one := slot.saved()) is not None},
            optimizer_name=type(self._optimizer).__name__,
            optimizer_state=_copied(self._optimizer.state_dict()),
            shadows=dict(self.shadows.verdicts),
        )

    def restore(self, checkpoint: Checkpoint) -> None:
        """Takes what the session goes on with; fragments that start over will take the head instead.

        Raises ConfigError if the checkpoint is of another inner optimizer.
        """
        name = type(self._optimizer).__name__
        if checkpoint.optimizer_name != name:
            raise ConfigError(
                f"the checkpoint of learner {checkpoint.learner} has the state of {checkpoint.optimizer_name}, this "
                f"worker trains with {name}: use the same inner optimizer, or another checkpoint folder"
            )
        self._restore_optimizer(checkpoint.optimizer_state)
        self.shadows.verdicts = dict(checkpoint.shadows)
        for buffer, values in checkpoint.buffers.items():
            if buffer in self._buffers:
                self._buffers[buffer].put(values)
        for books in self._session.books:
            fragment = books.fragment
            if books.base is None:
                continue
            opened = books.open if fragment not in checkpoint.subtracted else None
            self.accounts.open(
                fragment,
                checkpoint.anchors[fragment],
                checkpoint.residuals.get(fragment),
                version=checkpoint.anchor_versions.get(fragment, books.base),
                own=opened.id if opened is not None and opened.has_payload else None,
            )
        for fragment, theta in checkpoint.thetas.items():  # all of them: a shadow follows from where it was
            self._flat.restore(fragment, theta, checkpoint.lives, checkpoint.lags)

    def _restore_optimizer(self, saved: dict[str, Any]) -> None:
        """Puts back the state to the last bit: torch rounds what is kept in singles to the parameters' type."""
        try:
            self._optimizer.load_state_dict(saved)
        except ValueError as error:
            raise ConfigError(
                f"the checkpoint's optimizer does not fit the one of this worker ({error}): give it the parameters in "
                "the same groups and order, or use another checkpoint folder"
            ) from error
        parameters = [parameter for group in self._optimizer.param_groups for parameter in group["params"]]
        for number, kept in saved.get("state", {}).items():
            if not isinstance(number, int) or not isinstance(kept, dict):
                continue  # something that belongs to no parameter
            found = self._optimizer.state[parameters[number]]
            for key, value in kept.items():
                if isinstance(value, torch.Tensor) and found[key].dtype != value.dtype:
                    found[key] = value.to(found[key].device)


def _copied(tree: Any) -> Any:
    """The same containers with copies of the tensors on the host."""
    if isinstance(tree, torch.Tensor):
        return tree.detach().to("cpu", copy=True).contiguous()
    if isinstance(tree, dict):
        return {key: _copied(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return type(tree)(_copied(value) for value in tree)
    return tree
