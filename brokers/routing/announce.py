"""Tell workers and outers how a round goes, each only what it needs. Pure.

    first offer of a round   a sync request, published once
    accepted contribution    a HINT to the outers
    commit                   a HINT to the outers, and NEW_VERSION to each worker or its relay

A worker whose contribution was made on the previous version gets the update with NEW_VERSION. Each contribution thus
causes at most one download, within the limits of any other, and a silent worker causes none. All of these messages may
be lost, since clients also poll.
"""

from contextlib import suppress
from typing import Final, Literal

from isles.brokers.base.events import Instruction
from isles.brokers.base.sessions import Session
from isles.brokers.core import ledger
from isles.brokers.routing.state import State
from isles.brokers.store.index import DamagedEntryError
from isles.proto.messages import PUSH_BYTES_MAX, Channel, Hint, MergeRecord, NewVersion, SyncChoices, VersionInfo
from isles.proto.rules.choices import choices_of
from isles.proto.run.ids import ContributionId

REQUEST_AGAIN_SECONDS: Final = 5.0
"""A round that has lasted this long repeats its sync request with the next contribution, for workers that missed it."""


def request_sync(state: State, name: ContributionId) -> list[Instruction]:
    """Ask the other workers for their deltas, unless this round has done so."""
    if not state.membership.opens_rounds(name.learner):
        return []
    head = state.index.head_version(name.fragment) or 0
    version, at = state.sync_requests.get(name.fragment, (None, 0.0))
    if version == head and state.now - at < REQUEST_AGAIN_SECONDS:
        return []
    state.sync_requests[name.fragment] = head, state.now
    return [state.hint("request", fragment=name.fragment, version=head, learner=name.learner)]


def tell_outers(
    state: State, kind: Literal["contribution", "version"], fragment: int, version: int = 0
) -> list[Instruction]:
    hint = Hint(broker_incarnation=state.incarnation, seq=0, kind=kind, fragment=fragment, version=version)
    outers = (one for one in state.sessions if one.role == "outer" and not one.has_left)
    return [sent for outer in outers for sent in state.send(outer.token, Channel.CONTROL, hint)]


def choices_at(state: State, head: VersionInfo) -> SyncChoices:
    """Return the choices of a head. The index reads that without the merge inputs, which one of them depends on."""
    version, choices = state.choices.get(head.fragment, (None, SyncChoices()))
    if version != head.version:
        with suppress(DamagedEntryError):  # no round needs the inputs any more
            [head] = state.index.versions(head.fragment, head.version, 1, 0)
        choices = choices_of(head.recipe)
        state.choices[head.fragment] = head.version, choices
    return choices


def announce_version(state: State, head: VersionInfo, recipe: MergeRecord) -> list[Instruction]:
    """Send a version that was just committed to the live workers, with each one's contribution status."""
    assert state.record is not None
    assert head.update is not None
    message = NewVersion(
        head=VersionInfo(
            fragment=head.fragment,
            version=head.version,
            parameters_digest=head.parameters_digest,
            tokens_total=head.tokens_total,
        ),
        updates=(head.update,),
        choices=choices_of(recipe),
        sent_at=state.now,
        run_state=None if state.record.cooldown_from is None else state.run_state,
    )
    workers = _live_workers(state)
    try:
        rows = ledger.own_rows(state.index, [one.id for one in workers], head.fragment)
    except DamagedEntryError:  # one that the round did not need; its worker is told when it asks
        return []
    bases = {one.id.learner: one.base_version for one in recipe.ingredients}
    for one in workers:
        if one.id in bases:
            state.chains.follow(one.token, bases[one.id], message, state.now)
    instructions: list[Instruction] = []
    for receiver, group in _by_receiver(state, workers):
        if receiver.role == "relay":
            own = message.changed(recipients={one.token: rows.get(one.id) for one in group})
        else:
            own = message.changed(row=rows.get(receiver.id))
        has_base = any(bases.get(one.id) == head.version - 1 for one in group)
        is_pushed = has_base and head.update.size_bytes <= PUSH_BYTES_MAX
        reads = state.downloads.push(receiver, own, state.now) if is_pushed else None
        instructions += state.send(receiver.token, Channel.CONTROL, own) if reads is None else reads
    return instructions


def _live_workers(state: State) -> list[Session]:
    live, is_current = state.membership.live, state.membership.is_current
    present = (one for one in state.sessions if one.role == "worker" and not one.has_left)
    return [one for one in present if one.id in live and is_current(one.id, one.incarnation)]


def _by_receiver(state: State, workers: list[Session]) -> list[tuple[Session, list[Session]]]:
    """Group workers' sessions by the one that their messages go to: their own, or that of the relay that opened it."""
    relays = {
        (one.key_name or one.id, one.connections.get(Channel.CONTROL)): one
        for one in state.sessions
        if one.role == "relay" and not one.has_left
    }
    groups: dict[str, tuple[Session, list[Session]]] = {}
    for one in workers:
        receiver = relays.get((one.via, one.relay_connection)) if one.via else one
        if receiver is not None:
            groups.setdefault(receiver.token, (receiver, []))[1].append(one)
    return list(groups.values())
