"""Mutation testing: disable one protocol rule at a time to verify that the simulator detects the failure.

Each mutation patches a few production functions. The `without` context manager applies one temporarily.
"""

# Replacements keep the original signatures but ignore most arguments. Some rules live in private functions.
# ruff: noqa: ARG001, ARG005, SLF001

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import ModuleType
from typing import Any, Final

from isles.brokers.core import ledger, retention
from isles.brokers.core.ending import Ending
from isles.brokers.core.leases import Leases
from isles.brokers.relay import upload_handlers
from isles.brokers.relay.outbox import Outbox
from isles.brokers.store.blobs import FolderBlobs
from isles.brokers.store.sqlite.index import SqliteIndex
from isles.brokers.transfer.downloads import Download as Sending
from isles.brokers.transfer.downloads import Downloads
from isles.ops.simulation.disk import SimulatedFiles
from isles.outer.drivers import context
from isles.outer.drivers.head import HeadState
from isles.outer.rounds import quorum
from isles.proto.client.transfers import Download as Receiving
from isles.proto.client.transfers import Upload
from isles.proto.messages import Accepted
from isles.workers.learner.sync import state_machine
from isles.workers.learner.sync.outage_wait import OutageWait
from isles.workers.learner.sync.round_wait import RoundWait
from isles.workers.learner.sync.state_machine import SyncStateMachine

Patch = Callable[[object, str, Any], None]
"""A function with the signature of `setattr`."""


def without_leases(patch: Patch) -> None:
    """Let any outer merge any fragment at any time. Not in `MUTATIONS`, because commits must remain safe."""
    patch(Leases, "grant", lambda self, fragments, *args: (dict.fromkeys(fragments, 1), False))
    patch(Leases, "share", lambda self, fragments, *args: (fragments, None))
    patch(Leases, "epoch", lambda *args: 1)


def _without_the_fence(patch: Patch) -> None:
    patch(ledger, "is_retired", lambda *args: False)


def _comparing_numbers_at_restart(patch: Patch) -> None:
    def compare(fragment: Any, row: Any) -> str:
        if fragment.base is None:
            return "start over"
        number = None if row is None else row.id.number
        if fragment.open is not None and number == fragment.open.id.number:
            return "go on"
        return "drop open" if number == (None if fragment.last is None else fragment.last.number) else "start over"

    patch(state_machine, "compare_at_restart", compare)


def _without_comparing_ids_at_restart(patch: Patch) -> None:
    def compare(fragment: Any, row: Any) -> str:
        return "start over" if fragment.base is None else "go on"

    patch(state_machine, "compare_at_restart", compare)


def _forgetting_rows_that_are_settled(patch: Patch) -> None:
    original = ledger.is_answered

    def is_answered(index: Any, contribution_id: Any) -> bool:
        row = index.row(contribution_id.learner, contribution_id.fragment)
        return row is not None and row.state == "pending" and original(index, contribution_id)

    patch(ledger, "is_answered", is_answered)


def _without_the_row_in_the_version_reply(patch: Patch) -> None:
    patch(ledger, "own_rows", lambda *args: {})


def _without_the_states_in_commit(patch: Patch) -> None:
    without_leases(patch)
    patch(ledger, "row_fault", lambda *args: None)


def _without_settle(patch: Patch) -> None:
    patch(ledger, "settle", lambda index, message: [])


def _without_reset(patch: Patch) -> None:
    patch(SyncStateMachine, "_reset", lambda *args: [])


def _waiting_for_more_learners_than_live(patch: Patch) -> None:
    patch(quorum, "num_needed", lambda wanted, num_able: max(1, wanted))


def _superseding_an_open_contribution(patch: Patch) -> None:
    original = SyncStateMachine._is_able

    def is_able(self: SyncStateMachine, fragment: Any) -> bool:
        open_one, fragment.open = fragment.open, None
        able = original(self, fragment)
        fragment.open = open_one
        return able

    patch(SyncStateMachine, "_is_able", is_able)


def _subtracting_before_the_version_is_applied(patch: Patch) -> None:
    def is_merged(row: Any, open_one: Any, version: int) -> bool:
        return row is not None and open_one and row.id == open_one.id

    patch(state_machine, "is_merged", is_merged)


def _pruning_payloads_before_checkpoint(patch: Patch) -> None:
    def keep_from(*args: Any, versions_kept: int, **kwargs: Any) -> int:
        return max(0, int(args[2]) - versions_kept)

    patch(retention, "keep_from", keep_from)


def _pruning_payloads_on_merge(patch: Patch) -> None:
    patch(SqliteIndex, "move_references", lambda self, owners, _: [self.drop_references(one) for one in owners])


def _pruning_checkpoint_early(patch: Patch) -> None:
    original = retention.prune

    def prune(index: Any, fragment: int, head: int, **kwargs: Any) -> None:
        original(index, fragment, head, **kwargs)
        first = retention.keep_from(index, fragment, head, **kwargs)
        if first:
            index.drop_references(retention._state_owner(fragment, first))

    patch(retention, "prune", prune)


def _without_the_fsync(patch: Patch) -> None:
    patch(SimulatedFiles, "sync", lambda self, file: None)


def _without_the_fsync_of_the_folder(patch: Patch) -> None:
    patch(SimulatedFiles, "sync_folder", lambda self, folder: None)


def _without_digests(patch: Patch) -> None:
    patch(FolderBlobs, "_check", lambda *args: None)
    patch(Receiving, "has_digest", lambda self: True)


def _waiting_for_payloads_that_are_gone(patch: Patch) -> None:
    patch(context, "LOST_CODES", frozenset())


def _without_credit_of_uploads(patch: Patch) -> None:
    patch(Upload, "window_bytes", 1 << 40)


def _without_credit_of_downloads(patch: Patch) -> None:
    original = Downloads._read_on

    def read_on(self: Downloads, download: Sending) -> Any:
        download.window_bytes = 1 << 20
        return original(self, download)

    patch(Downloads, "_read_on", read_on)


def _taking_a_receipt_for_acceptance(patch: Patch) -> None:
    original: Any = upload_handlers._receipt

    def receipt(*args: Any) -> Any:
        instructions = original(*args)
        return [replace(instruction, message=_accepted(instruction.message)) for instruction in instructions]

    patch(upload_handlers, "_receipt", receipt)


def _accepted(receipt: Any) -> Accepted:
    return Accepted(request=receipt.request, id=receipt.id)


def _answering_for_the_home_broker(patch: Patch) -> None:
    patch(Outbox, "answer_to", lambda self, name: Accepted(id=name))


def _keeping_states_that_were_replaced(patch: Patch) -> None:
    patch(HeadState, "keep", lambda self, held: setattr(self, "held", held))


def _assuming_an_update_chain_exists(patch: Patch) -> None:
    patch(retention, "has_update_chain", lambda *args: True)


def _merging_late_work(patch: Patch) -> None:
    patch(Ending, "is_late", lambda *args: False)


def _keeping_the_budget_in_memory(patch: Patch) -> None:
    original = ledger.put_run_record
    patch(ledger, "put_run_record", lambda index, record: None if record.past_budgets else original(index, record))


def _merging_work_from_before_a_rollback(patch: Patch) -> None:
    patch(ledger, "is_rolled_back", lambda *args: False)


def _waiting_without_a_bound(patch: Patch) -> None:
    patch(RoundWait, "bound_seconds", float("inf"))


def _training_through_any_outage(patch: Patch) -> None:
    patch(OutageWait, "steps_left", lambda *args: float("inf"))


def _waiting_for_outers_that_are_away(patch: Patch) -> None:
    patch(Leases, "are_held", lambda *args: True)


MUTATIONS: Final[dict[str, Callable[[Patch], None]]] = {
    "fence": _without_the_fence,
    "ids-at-restart": _comparing_numbers_at_restart,
    "comparison-at-restart": _without_comparing_ids_at_restart,
    "permanent-row": _forgetting_rows_that_are_settled,
    "row-in-version": _without_the_row_in_the_version_reply,
    "states-in-commit": _without_the_states_in_commit,
    "settle": _without_settle,
    "reset": _without_reset,
    "live-quorum": _waiting_for_more_learners_than_live,
    "one-open": _superseding_an_open_contribution,
    "subtract-when-applied": _subtracting_before_the_version_is_applied,
    "payloads-till-checkpoint": _pruning_payloads_before_checkpoint,
    "payloads-of-versions": _pruning_payloads_on_merge,
    "checkpoint-till-later": _pruning_checkpoint_early,
    "fsync": _without_the_fsync,
    "folder-fsync": _without_the_fsync_of_the_folder,
    "digests": _without_digests,
    "lost-payloads": _waiting_for_payloads_that_are_gone,
    "upload-credit": _without_credit_of_uploads,
    "download-credit": _without_credit_of_downloads,
    "relay-receipt": _taking_a_receipt_for_acceptance,
    "relay-answers": _answering_for_the_home_broker,
    "old-states": _keeping_states_that_were_replaced,
    "way-to-head": _assuming_an_update_chain_exists,
    "late-work": _merging_late_work,
    "stored-budget": _keeping_the_budget_in_memory,
    "rollback-fence": _merging_work_from_before_a_rollback,
    "wait-bound": _waiting_without_a_bound,
    "wait-for-outer": _waiting_for_outers_that_are_away,
    "outage-bound": _training_through_any_outage,
}
"""Rule name -> function that disables the rule."""


def _patch_targets(target: object, name: str) -> list[object]:
    """Return the attribute's owner and every isles module that imported the attribute by name."""
    original = getattr(target, name)
    modules = [module for key, module in sys.modules.items() if key.startswith("isles.") and module is not target]
    is_shared = isinstance(target, ModuleType)
    return [target, *(one for one in modules if is_shared and vars(one).get(name) is original)]


@contextmanager
def without(rule: str) -> Iterator[None]:
    """Disable a rule of `MUTATIONS` for the duration of the context."""
    replaced: list[tuple[object, str, Any]] = []

    def patch(target: object, name: str, value: Any) -> None:
        for owner in _patch_targets(target, name):
            replaced.append((owner, name, getattr(owner, name)))
            setattr(owner, name, value)

    try:
        MUTATIONS[rule](patch)
        yield
    finally:
        for target, name, value in reversed(replaced):
            setattr(target, name, value)
