"""The ledger: rules for a run's durable state, as pure functions over an index.

Callers run each function inside a transaction and send its reply only once the transaction is durable, so a crash
cannot undo anything that was acknowledged.
"""

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from isles.brokers.core.migration import migrate_store
from isles.brokers.core.retention import (
    UPDATES_MAX,
    blob_fault,
    has_update_chain,
    newest_checkpoint,
    num_since_checkpoint,
    prune,
    version_owner,
)
from isles.brokers.core.rollback_points import DEFAULT_NUM_POINTS, NUM_POINTS
from isles.brokers.store.index import RUN_RECORD, CommitStats, Index, StoredRow
from isles.proto.errors import MessageError
from isles.proto.messages import (
    COUNT_MAX,
    HEADER_BYTES_MAX,
    LEARNERS_MAX,
    ROLLBACK_REASON,
    UNUSED_REASON,
    Accepted,
    Commit,
    Committed,
    Contribution,
    Error,
    Expired,
    Fenced,
    Init,
    Initialised,
    Listing,
    Merged,
    MergeRecord,
    Message,
    Rejected,
    Row,
    Settle,
    Stale,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, RunRecord, parse_stored_record

TEXT_MAX: Final = 1000
"""Characters of externally supplied text to quote in a reply."""
LISTING_BYTES_MAX: Final = HEADER_BYTES_MAX // 2
"""Size limit for the contributions in a LISTING, which COMMIT repeats. The rest go into the next listing."""
CONTRIBUTION_BYTES_MAX: Final = 400
"""Packed size of a contribution's metadata, excluding its cursor."""

STORE_NAME = "store_name"
INITIALISER = "initialiser"
NUM_PARAMETERS = "num_parameters"
EXPIRED_COUNTER = "contributions_expired"
REJECTED_COUNTER = "contributions_rejected"
UNUSED_COUNTER = "contributions_unused"
BYTES_UP_COUNTER = "bytes_up"


# ------------------------------------------------------------------------------------------------------- incarnations


def is_retired(index: Index, role: str, name: str, incarnation: str) -> bool:
    """Return whether this incarnation has been fenced by a newer one. Fencing is permanent."""
    return index.is_retired(role, name, incarnation)


def make_current(index: Index, role: str, name: str, incarnation: str) -> bool:
    """Fence all other incarnations of this process. Return False if this one was already current."""
    if index.current_incarnation(role, name) == incarnation:
        return False
    index.put_current_incarnation(role, name, incarnation)
    return True


# ---------------------------------------------------------------------------------------------------------------- run


def store_name(index: Index, incarnation: str) -> str:
    """Return the store's unique ID: the random incarnation of the first broker that opened it."""
    if index.value(STORE_NAME) is None:
        index.put_value(STORE_NAME, incarnation.encode())
    return (index.value(STORE_NAME) or b"").decode()


def run_record(index: Index) -> RunRecord | None:
    """Return the run record, or None before INIT."""
    found = index.value(RUN_RECORD)
    return None if found is None else parse_stored_record(found)


def put_run_record(index: Index, record: RunRecord) -> None:
    """Store the run record, and migrate the store if an earlier release wrote it."""
    with index.transaction():
        migrate_store(index)
        index.put_value(RUN_RECORD, record.model_dump_json().encode())


def init(index: Index, message: Init, *, initialiser: str, unix: float) -> Message:
    """Create the run atomically. The first writer wins; later ones are told that it exists."""
    if index.value(RUN_RECORD) is not None:
        return Initialised(is_mine=index.value(INITIALISER) == initialiser.encode())
    record = message.run_record
    try:
        manifest = Manifest.from_text(record.manifest)
    except MessageError as error:
        return Error(code="manifest", text=str(error)[:TEXT_MAX])
    if fault := _init_fault(index, message, manifest):
        return Error(code="broken-rule", text=fault)
    put_run_record(index, record)
    index.put_value(INITIALISER, initialiser.encode())
    index.put_value(DEFAULT_NUM_POINTS, str(NUM_POINTS).encode())
    index.put_value(NUM_PARAMETERS, str(manifest.num_values).encode())
    for info in message.versions:
        assert info.parameters is not None
        first = VersionInfo(
            fragment=info.fragment,
            version=0,
            parameters_digest=info.parameters_digest,
            parameters=info.parameters,
            committed_unix=unix,
        )
        index.put_version(first, CommitStats("", 0, 0, 0.0, 0))
        index.add_reference(info.parameters.digest, version_owner(info.fragment, 0))
    return Initialised(is_mine=True)


def _init_fault(index: Index, message: Init, manifest: Manifest) -> str | None:
    record = message.run_record
    if manifest.digest != record.manifest_digest:
        return f"INIT: the manifest has digest {manifest.digest[:12]}, not {record.manifest_digest[:12]}"
    num_fragments = manifest.num_parameter_fragments
    if num_fragments != record.sync.num_fragments:
        return f"INIT: the manifest has P = {num_fragments}, sync.num_fragments is {record.sync.num_fragments}"
    wanted = list(range(len(manifest.fragments)))
    if [info.fragment for info in message.versions] != wanted:
        return f"INIT: version 0 of each of the fragments 0..{len(wanted) - 1} is needed, in order"
    for info in message.versions:
        if info.version != 0 or info.parameters is None:
            return f"INIT: fragment {info.fragment} has version {info.version} or no parameters"
        if fault := blob_fault(index, info.parameters):
            return f"INIT: {fault}"
    return None


# ------------------------------------------------------------------------------------------------------ contributions


def is_answered(index: Index, contribution_id: ContributionId) -> bool:
    """Return whether this incarnation got a reply for this number or a later one. The record is never pruned."""
    answered = index.answered(contribution_id.learner, contribution_id.fragment)
    return answered is not None and answered[0] == contribution_id.incarnation and contribution_id.number <= answered[1]


def has_pending_row(index: Index, learner: str, fragment: int) -> bool:
    """Return whether the learner's last accepted contribution to the fragment is neither merged nor rejected."""
    row = index.row(learner, fragment)
    return row is not None and row.state == "pending"


def is_expired(head: int, base_version: int, max_staleness: int) -> bool:
    """Return whether a contribution's base version exceeds the staleness limit."""
    return head - base_version > max_staleness


def is_rolled_back(contribution: Contribution, rollback_version: int) -> bool:
    """Return whether any of a contribution's work was done before the version that the last rollback published."""
    return contribution.first_version < rollback_version


def check_offer(
    index: Index, contribution: Contribution, *, max_staleness: int, is_late: bool = False, rollback_version: int = 0
) -> Message | None:
    """Return the reply to an OFFER that has no open upload, or None if its payload should be uploaded."""
    if (answer := _check_contribution(index, contribution)) is not None:
        return answer
    head = index.head_version(contribution.id.fragment)
    if head is None:
        return Error(code="not-found", text=f"there is no fragment {contribution.id.fragment} in this run")
    if contribution.base_version > head:
        return Error(
            code="broken-rule",
            text=f"Contribution {contribution.id} has base version {contribution.base_version}, but the newest "
            f"version is {head}. Check whether the store was replaced by an older one.",
        )
    if is_rolled_back(contribution, rollback_version):
        return leave_unused(index, contribution, ROLLBACK_REASON)
    if is_late:
        return leave_unused(index, contribution)
    if is_expired(head, contribution.base_version, max_staleness):
        _put_answered(index, contribution.id)
        index.add_to_counter(EXPIRED_COUNTER, 1)
        return Expired(id=contribution.id, head=head)
    return None


def accept(index: Index, contribution: Contribution, *, unix: float, is_late: bool = False) -> Message:
    """Record a contribution with a durable payload as pending. Return ACCEPTED or a refusal."""
    if (answer := _check_contribution(index, contribution)) is not None:
        return answer
    if is_late:
        return leave_unused(index, contribution)
    learner, fragment = contribution.id.learner, contribution.id.fragment
    index.put_blob(contribution.blob, unix)
    index.drop_references(_row_owner(learner, fragment))
    index.add_reference(contribution.blob.digest, _row_owner(learner, fragment))
    index.put_row(StoredRow(contribution))
    _put_answered(index, contribution.id)
    index.add_to_counter(BYTES_UP_COUNTER, contribution.blob.size_bytes)
    index.add_accepted(learner, fragment, contribution.tokens)
    return Accepted(id=contribution.id)


def leave_unused(index: Index, contribution: Contribution, reason: str = UNUSED_REASON) -> Rejected:
    """Settle a late contribution without keeping its payload. Learners of all releases understand a rejection."""
    index.put_row(StoredRow(contribution, "rejected", None, reason))
    index.drop_references(_row_owner(contribution.id.learner, contribution.id.fragment))
    _put_answered(index, contribution.id)
    index.add_to_counter(UNUSED_COUNTER, 1)
    return Rejected(id=contribution.id, reason=reason)


def _check_contribution(index: Index, contribution: Contribution) -> Message | None:
    contribution_id = contribution.id
    if is_retired(index, "worker", contribution_id.learner, contribution_id.incarnation):
        return Fenced()
    if is_answered(index, contribution_id):
        return _answer_already_given(index, contribution)
    if has_pending_row(index, contribution_id.learner, contribution_id.fragment):
        return Error(
            code="broken-rule",
            text=f"Contribution {contribution_id} was offered while the previous one is pending. Wait for its result.",
        )
    return None


def _put_answered(index: Index, contribution_id: ContributionId) -> None:
    learner, fragment, incarnation, number = contribution_id
    index.put_answered(learner, fragment, incarnation, number)


def _answer_already_given(index: Index, contribution: Contribution) -> Message:
    contribution_id = contribution.id
    row = index.row(contribution_id.learner, contribution_id.fragment)
    if row is not None and row.id == contribution_id:
        if row.contribution.blob != contribution.blob:
            text = f"Contribution {contribution_id} is already stored with a different payload. Use a new id."
            return Error(code="conflict", text=text)
        return row_answer(row)
    answered = index.answered(contribution_id.learner, contribution_id.fragment)
    head = index.head_version(contribution_id.fragment)
    if head is not None and answered is not None and answered[1] == contribution_id.number:
        return Expired(id=contribution_id, head=head)
    text = f"Contribution {contribution_id} is older than one already answered."
    return Error(code="broken-rule", text=text, is_harmless=True)


def row_answer(row: StoredRow) -> Message:
    """Return the reply to a repeated offer of a stored contribution."""
    if row.state == "merged":
        return Merged(id=row.id, version=row.settled_in or 0)
    if row.state == "rejected":
        return Rejected(id=row.id, reason=row.reason)
    return Accepted(id=row.id)


# ------------------------------------------------------------------------------------------------------------ merging


def listing(index: Index, fragment: int, budget: Budget, damaged: AbstractSet[str] = frozenset()) -> Listing | None:
    """Return the inputs of a round, except the learners, or None for an unknown fragment."""
    head = index.head(fragment)
    if head is None:
        return None
    pending = _that_fit([row.contribution for row in index.pending(fragment)])
    checkpoint = newest_checkpoint(index, fragment, head.version, damaged)
    if checkpoint is not None:
        checkpoint = checkpoint.changed(recipe=None)
    is_cut_off = bool(damaged) and not has_update_chain(index, fragment, head.version, damaged)
    return Listing(
        head=head, pending=tuple(pending), learners=(), budget=budget, checkpoint=checkpoint, is_cut_off=is_cut_off
    )


def _that_fit(pending: list[Contribution]) -> list[Contribution]:
    """Select the contributions that fit in one LISTING, oldest base first, and sort them by ID."""
    fitting: list[Contribution] = []
    bytes_left = LISTING_BYTES_MAX
    for contribution in sorted(pending, key=lambda one: (one.base_version, one.id)):
        bytes_left -= CONTRIBUTION_BYTES_MAX + 12 * len(contribution.cursor)
        if (fitting and bytes_left < 0) or len(fitting) == LEARNERS_MAX:
            break
        fitting.append(contribution)
    return sorted(fitting, key=lambda one: one.id)


def settle(index: Index, message: Settle) -> list[StoredRow]:
    """Reject the pending contributions with exactly these IDs and return their new rows. Idempotent."""
    rows = index.rows([rejection.id.learner for rejection in message.rejections], message.fragment)
    pending = {row.id: row for row in rows.values() if row.state == "pending"}
    rejected = []
    for rejection in message.rejections:
        if (row := pending.pop(rejection.id, None)) is not None:
            rejected.append(StoredRow(row.contribution, "rejected", None, rejection.reason))
            index.drop_references(_row_owner(row.id.learner, row.id.fragment))
    if rejected:
        index.put_row(*rejected)
        index.add_to_counter(REJECTED_COUNTER, len(rejected))
    return rejected


def row_fault(rows: Mapping[str, StoredRow], recipe: MergeRecord) -> str | None:
    """Return why a COMMIT's inputs cannot be merged, or None if all are pending with matching digests."""
    for ingredient in recipe.ingredients:
        row = rows.get(ingredient.id.learner)
        if row is None or row.id != ingredient.id:
            return f"contribution {ingredient.id} is not in the store"
        if row.state != "pending":
            return f"contribution {ingredient.id} is {row.state}"
        if row.contribution.blob.digest != ingredient.digest:
            return f"contribution {ingredient.id} does not match the digest in the merge record"
    return None


def commit(
    index: Index,
    message: Commit,
    *,
    epoch: int,
    versions_kept: int,
    unix: float,
    damaged: AbstractSet[str] = frozenset(),
) -> Message:
    """Compare and set version `base_version + 1`, if its base and inputs are unchanged. `epoch` is the current one."""
    repeated = index.version_of_commit(message.commit_id)
    if repeated is not None:
        return Committed(fragment=repeated[0], version=repeated[1], is_repeat=True)
    if message.epoch < epoch:
        return Fenced(epoch=epoch)
    head = index.head(message.fragment)
    if head is None or epoch == 0 or message.epoch > epoch:
        return Error(code="broken-rule", text=f"COMMIT of fragment {message.fragment} without a LEASE on it")
    if head.version != message.base_version:
        return Stale(fragment=message.fragment, head=head.version, reason=f"the head is {head.version}")
    if error := _commit_error(message, num_since_checkpoint(index, message.fragment, head.version)):
        return error
    rows = index.rows([ingredient.id.learner for ingredient in message.recipe.ingredients], message.fragment)
    if fault := row_fault(rows, message.recipe):
        return Stale(fragment=message.fragment, head=head.version, reason=fault)
    if fault := blob_fault(index, message.update):
        return Error(code="not-found", text=f"COMMIT: {fault}")
    _write_version(index, message, head, rows, unix)
    prune(index, message.fragment, head.version + 1, versions_kept=versions_kept, damaged=damaged)
    return Committed(fragment=message.fragment, version=head.version + 1)


def _commit_error(message: Commit, num_since: int) -> Error | None:
    learners = [ingredient.id.learner for ingredient in message.recipe.ingredients]
    if not learners or len(set(learners)) != len(learners):
        text = f"COMMIT: a version is made from contributions of distinct workers, not of {learners[:8]}"
        return Error(code="broken-rule", text=text)
    if any(ingredient.id.fragment != message.fragment for ingredient in message.recipe.ingredients):
        text = f"COMMIT: a contribution to another fragment cannot be in a version of fragment {message.fragment}"
        return Error(code="broken-rule", text=text)
    if num_since >= UPDATES_MAX:
        text = f"COMMIT: fragment {message.fragment} is {num_since} versions after its checkpoint: CHECKPOINT one first"
        return Error(code="broken-rule", text=text)
    return None


def _write_version(
    index: Index, message: Commit, head: VersionInfo, rows: Mapping[str, StoredRow], unix: float
) -> None:
    version, ingredients = head.version + 1, message.recipe.ingredients
    tokens = sum(min(one.tokens, rows[one.id.learner].contribution.tokens) for one in ingredients)
    index.put_merged(rows, message.fragment, version)
    index.reset_rejections(*rows)
    owners = [_row_owner(learner, message.fragment) for learner in rows]
    index.move_references(owners, version_owner(message.fragment, version))
    info = VersionInfo(
        fragment=message.fragment,
        version=version,
        epoch=message.epoch,
        parameters_digest=message.parameters_digest,
        optimizer_digest=message.optimizer_digest,
        tokens_total=min(COUNT_MAX, head.tokens_total + tokens),
        num_participants=len(ingredients),
        update=message.update,
        recipe=message.recipe,
        recipe_digest=message.recipe.digest(),
        committed_unix=unix,
    )
    staleness = sum(max(0, head.version - ingredient.base_version) for ingredient in ingredients)
    stats = CommitStats(message.commit_id, tokens, len(ingredients), message.recipe.fraction, staleness)
    index.put_version(info, stats)
    index.add_reference(message.update.digest, version_owner(message.fragment, version))


def _row_owner(learner: str, fragment: int) -> str:
    return f"row/{learner}/{fragment}"


# --------------------------------------------------------------------------------------------------------------- rows


def rows_of(index: Index, learner: str) -> tuple[Row, ...]:
    """Return a learner's contribution status for each fragment that it has contributed to."""
    return tuple(row.shown() for row in index.rows_of(learner))


def own_rows(index: Index, learners: Collection[str], fragment: int) -> dict[str, Row]:
    """Return the contribution statuses that go with a version, consistent with that version's head."""
    return {learner: brief(row.shown()) for learner, row in index.rows(learners, fragment).items()}


def brief(row: Row) -> Row:
    """Return a status without the counts, which a learner reads only when it joins."""
    return row.changed(cursor={}, tokens=0)
