"""Handlers for the outer's messages: LEASE, LIST, SETTLE, COMMIT and CHECKPOINT. Pure."""

from isles.brokers.base.events import (
    Instruction,
    MessageArrived,
)
from isles.brokers.base.replies import log, named, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.core import ledger, retention
from isles.brokers.core.migration import take_migration_log
from isles.brokers.routing.announce import announce_version, tell_outers
from isles.brokers.routing.fleet import renew_plan
from isles.brokers.routing.quarantine import record_rejections
from isles.brokers.routing.state import BYTES_PER_VALUE_MAX, State
from isles.proto.messages import (
    Checkpoint,
    Commit,
    Committed,
    Done,
    Error,
    Fenced,
    LearnerInfo,
    Lease,
    Leased,
    List,
    Settle,
    Settled,
    Stale,
)
from isles.proto.rules.round_plan import follows_fastest
from isles.proto.run.record import RunRecord


def handle_lease(state: State, session: Session, arrival: MessageArrived, message: Lease) -> list[Instruction]:
    """Handle LEASE: renew and grant leases. A departed outer gets none, as they would delay its successor."""
    if session.has_left:
        return reply(arrival, Leased(epochs={}, lease_seconds=state.settings.outer_lease_seconds))
    assert state.record is not None
    wanted = tuple(fragment for fragment in message.fragments if state.num_values(fragment))
    surplus = None
    if message.can_share:
        sizes = {fragment: size for fragment, size in enumerate(state.fragment_sizes) if size}
        wanted, surplus = state.leases.share(wanted, (session.id, session.incarnation), sizes, state.now)
    epochs, is_new = state.leases.grant(wanted, session.id, session.incarnation, state.now)
    if epochs:
        state.num_required = message.num_required
    leased = Leased(epochs=epochs, lease_seconds=state.settings.outer_lease_seconds, surplus=surplus)
    if not is_new:
        return reply(arrival, leased)
    logged = log("info", "outer.leased", outer=session.id, fragments=sorted(epochs), epoch=max(epochs.values()))
    return [*reply(arrival, leased), logged, *take_migration_log(state.index)]  # from here on, the new rules apply


def handle_list(state: State, _: Session, arrival: MessageArrived, message: List) -> list[Instruction]:
    """Handle LIST: return the inputs of a round."""
    assert state.record is not None
    listing = ledger.listing(state.index, message.fragment, state.record.budget, state.damaged)
    if listing is None:
        text = f"there is no fragment {message.fragment} in this run"
        return respond(arrival, Error(code="not-found", text=text))
    contributors = {contribution.id.learner for contribution in listing.pending}
    learners = state.membership.infos_for_round(contributors)
    if _is_training_over(state, state.record):
        learners = tuple(_for_last_round(state, one, message.fragment) for one in learners)
    if state.has_sites:
        learners = state.sites.with_weights(learners, state.record)
    wanted = state.points.wanted.get(message.fragment, 0)
    if (run_state := state.run_state) is not None and run_state.final_versions:
        wanted = listing.head.version  # now, since the broker may be stopped before the outer
    logs = renew_plan(state)
    plan = state.membership.plan
    listing = listing.changed(budget_cuts=state.record.budget_cuts)
    listing = listing.changed(learners=learners, rounds_wanted=plan.rounds)
    return [*reply(arrival, listing.changed(checkpoint_wanted=wanted, waits_first=plan.waits_first)), *logs]


def _is_training_over(state: State, record: RunRecord) -> bool:
    """Return whether only merges are left. Before that, a learner that reported a drain may be training again."""
    work, num_fragments, budget = state.membership.work, record.sync.num_fragments, record.budget.tokens
    if state.ending.is_finished or not budget:
        return state.ending.is_waiting
    return work.merged(num_fragments) + work.unmerged(state.membership.live) >= budget * num_fragments


def _for_last_round(state: State, info: LearnerInfo, fragment: int) -> LearnerInfo:
    """Mark a learner that has no work left, or whose work would not be accepted, so that no round waits for it."""
    is_late = state.ending.is_late(info.learner, info.incarnation)
    is_drained = info.is_live and (is_late or state.membership.has_drained(info.learner, fragment))
    return info.changed(is_draining=info.is_draining or is_late, is_drained=is_drained)


def handle_settle(state: State, session: Session, arrival: MessageArrived, message: Settle) -> list[Instruction]:
    """Handle SETTLE: reject the contributions that failed screening, if the epoch is current."""
    epoch = state.leases.epoch(message.fragment)
    if epoch == 0 or message.epoch != epoch:
        return _fence(session, arrival, message.fragment, epoch)
    rejected = ledger.settle(state.index, message)
    for row in rejected:
        state.membership.work.reject(row.id.learner, message.fragment)
        state.sync_requests.pop(message.fragment, None)  # the round may begin again
    hints = [state.hint("settled", fragment=message.fragment, learner=row.id.learner) for row in rejected]
    logs = [log("warning", "contribution.rejected", **named(row.id), reason=row.reason) for row in rejected]
    quarantines = record_rejections(state, rejected, message)
    return [*reply(arrival, Settled(fragment=message.fragment)), *hints, *logs, *quarantines, *state.review_ending()]


def handle_commit(state: State, session: Session, arrival: MessageArrived, message: Commit) -> list[Instruction]:
    """Handle COMMIT: store the next version if its base and inputs are unchanged."""
    epoch = state.leases.epoch(message.fragment)
    answer = ledger.commit(
        state.index,
        message,
        epoch=epoch,
        versions_kept=state.settings.versions_kept,
        unix=state.unix,
        damaged=state.damaged,
    )
    if isinstance(answer, Fenced):
        return _fence(session, arrival, message.fragment, epoch)
    if isinstance(answer, Stale):
        fields = {"base_version": message.base_version, "head": answer.head, "text": answer.reason}
        return [*reply(arrival, answer), log("info", "commit.stale", fragment=message.fragment, **fields)]
    if not isinstance(answer, Committed) or answer.is_repeat:
        return respond(arrival, answer)
    head = state.index.head(message.fragment)
    if head is not None:
        state.membership.work.commit(head, message.recipe.ingredients)
        state.ending.commit(head)
    state.chains.extend(message.fragment, message.update, BYTES_PER_VALUE_MAX * state.num_values(message.fragment))
    state.deliveries.commit(state.now)
    state.recorder.count_merged(message.recipe.ingredients)
    state.merge_seconds = message.recipe.averages.sync_seconds or state.merge_seconds
    assert state.record is not None
    logged = log(
        "info",
        "round.committed",
        fragment=message.fragment,
        version=answer.version,
        participants=len(message.recipe.ingredients),
        fraction=message.recipe.fraction,
        tokens=head.tokens_total if head else 0,
        epoch=message.epoch,
        progress=round(state.ending.progress(state.record), 4),
    )
    learners = {ingredient.id.learner for ingredient in message.recipe.ingredients}
    where = {"fragment": answer.fragment, "version": answer.version}
    if state.has_sites and message.fragment < state.record.sync.num_fragments:
        state.sites.record_commit(message.recipe)
    # Their absence is reported already.
    excused = state.membership.unawaited | state.membership.blocked | state.membership.silent(state.now)
    if follows_fastest(state.record.sync, state.record.features):
        # These are meant to miss rounds. Their upload can take the other half of the window.
        excused |= state.membership.with_steps_over(message.recipe.grace_seconds / 2)
    warned = state.alerts.record_commit(
        learners | excused,
        state.membership.training,
        where,
        state.record.sync,
        state.unix,
        state.record.features,
        state.membership.live,
    )
    warned += state.alerts.record_fragments(state.ending.heads[: state.record.sync.num_fragments], state.unix)
    ended = state.review_ending()
    told = [*tell_outers(state, "version", **where), *(announce_version(state, head, message.recipe) if head else ())]
    return [*reply(arrival, answer), *told, logged, *warned, *ended]


def handle_checkpoint(
    state: State, session: Session, arrival: MessageArrived, message: Checkpoint
) -> list[Instruction]:
    """Handle CHECKPOINT: register a version's full state, which allows older versions to be pruned."""
    epoch = state.leases.epoch(message.fragment)
    before = state.index.version(message.fragment, message.version)
    answer = retention.checkpoint(
        state.index, message, epoch=epoch, versions_kept=state.settings.versions_kept, damaged=state.damaged
    )
    if isinstance(answer, Fenced):
        return _fence(session, arrival, message.fragment, epoch)
    if isinstance(answer, Error) and before is not None and before.update is not None and message.epoch == epoch:
        return [*respond(arrival, answer), *state.alerts.record_checkpoint(message.fragment, answer.text, state.unix)]
    if not isinstance(answer, Done) or state.index.version(message.fragment, message.version) == before:
        return respond(arrival, answer)
    assert state.record is not None
    state.points.add_checkpoint(state.record, message, state.uploads.disk_free_bytes, state.validations.best)
    warned = state.alerts.record_points(state.points.shortage, state.unix)
    num_bytes = sum(blob.size_bytes for blob in retention.state_blobs(message))
    logged = log("info", "version.checkpointed", fragment=message.fragment, version=message.version, bytes=num_bytes)
    return [*reply(arrival, answer), logged, *warned, *state.alerts.record_checkpoint(message.fragment, "", state.unix)]


def _fence(session: Session, arrival: MessageArrived, fragment: int, epoch: int) -> list[Instruction]:
    if epoch == 0:
        text = f"fragment {fragment} has never been leased: LEASE it first"
        return respond(arrival, Error(code="broken-rule", text=text))
    logged = log("warning", "outer.fenced", outer=session.id, fragment=fragment, epoch=epoch)
    return [*reply(arrival, Fenced(epoch=epoch)), logged]
