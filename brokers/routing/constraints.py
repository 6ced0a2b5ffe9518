"""Make the final model obey a script's constraints, such as a mask that it applies after each step. Pure.

Merging does not keep a constraint. So the workers apply it once more to the final model, and the first result becomes
a version of its own: a checkpoint without an update, a merge record or outer momentum.
"""

from isles.brokers.base.events import Instruction, MessageArrived
from isles.brokers.base.replies import log, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.core import retention
from isles.brokers.routing.announce import tell_outers
from isles.brokers.routing.state import State
from isles.brokers.store.index import CommitStats
from isles.proto.messages import Constrain, Done, Error, VersionInfo


def handle_constrain(state: State, session: Session, arrival: MessageArrived, message: Constrain) -> list[Instruction]:
    """Handle CONSTRAIN: replace fragments of the final model, unless another worker has done so."""
    if (run_state := state.run_state) is not None and run_state.is_constrained:
        return reply(arrival, Done())
    if fault := _fault(state, message):
        return respond(arrival, Error(code="broken-rule", text=f"CONSTRAIN: {fault}"))
    heads = state.ending.heads
    told: list[Instruction] = []
    for part in message.fragments:
        head = heads[part.fragment]
        info = VersionInfo(
            fragment=head.fragment,
            version=head.version + 1,
            epoch=head.epoch,
            parameters_digest=part.parameters_digest,
            tokens_total=head.tokens_total,
            parameters=part.parameters,
            committed_unix=state.unix,
            constrained_by=session.id,
        )
        state.index.put_version(info, CommitStats("", 0, 0, 0.0, 0))
        retention.put_state(state.index, info)
        state.ending.commit(info)
        told += tell_outers(state, "version", info.fragment, info.version)
    state.ending.mark_constrained()
    versions = [head.version for head in state.ending.heads]
    return [*reply(arrival, Done()), *told, log("info", "model.constrained", learner=session.id, versions=versions)]


def _fault(state: State, message: Constrain) -> str | None:
    record, run_state = state.record, state.run_state
    assert record is not None
    assert run_state is not None
    if not run_state.has_constraints:
        return "no worker may replace the model of this run"
    if not run_state.final_versions or run_state.final_versions != message.final_versions:
        return "these versions are not the run's final model"
    fragments = [part.fragment for part in message.fragments]
    if len(set(fragments)) < len(fragments) or max(fragments, default=0) >= record.sync.num_fragments:
        return f"fragments {fragments[:8]} are not distinct fragments of parameters"
    for part in message.fragments:
        if part.parameters.size_bytes > state.contribution_bytes_max(part.fragment):
            return f"{part.parameters.size_bytes} bytes are too many for fragment {part.fragment}"
        if fault := retention.blob_fault(state.index, part.parameters, state.damaged):
            return fault
    return None
