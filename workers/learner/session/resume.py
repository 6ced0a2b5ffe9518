"""Set up the synchronisation of a learner that has joined, from its checkpoint where the broker confirms it."""

from contextlib import suppress

from isles.proto.run.features import AUTO_INTERVAL, SIMULTANEOUS_FRAGMENTS
from isles.proto.run.record import SyncSettings
from isles.workers.learner.checkpoint import Checkpoint, read_checkpoint, read_counters, write_record
from isles.workers.learner.checks.local_training import check_training_is_kept
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.join import Joiner
from isles.workers.learner.session.progress import OwnProgress
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.sync.deltas import CachedVersion
from isles.workers.learner.sync.events import Instruction, RolledBack, Welcomed, log_rolled_back
from isles.workers.learner.sync.fragment_state import predates_rollback
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.telemetry import Reporter


def resume(joined: Joiner, tokens: int) -> tuple[SyncExecutor, OwnProgress]:
    """Return the executor, with its state machine and network thread. `tokens` counts if nothing is restored."""
    options, record = joined.options, joined.record
    reporter = Reporter(options.model, joined.name, joined.log, options.clock.now())
    checkpoint = _read_checkpoint(joined)
    counted = checkpoint or joined.loaded
    num_steps, tokens = _newest_counters(joined, counted) or (0, tokens)
    is_restored_by_script = checkpoint is None and (joined.loaded is not None or options.is_resumed_by_script)
    if options.local_tensors and not is_restored_by_script:
        check_training_is_kept(joined.name, checkpoint, joined.welcome.rows, joined.folder, joined.log)
    instructions: list[Instruction] = []
    if is_abandoned := _may_predate_rollback(joined, checkpoint):
        checkpoint = None  # only its counters and data position still hold
        instructions += [log_rolled_back(joined.name)] if counted else []
    # Fragments do not take turns if they stand for a preset's single one. The preset may have changed since.
    is_whole_model = SyncSettings(preset=record.sync.preset).num_fragments == 1
    machine = SyncStateMachine(
        record.sync,
        joined.name,
        options.hello.incarnation,
        has_buffers=joined.manifest.fragments[-1].is_buffers,
        is_staggered=not (is_whole_model and SIMULTANEOUS_FRAGMENTS in record.features),
        is_automatic=AUTO_INTERVAL in record.features,
        restored=None if checkpoint is None else checkpoint.books,
        anchor_versions={} if checkpoint is None else checkpoint.anchor_versions,
        cursor=None if counted is None else counted.cursor,
        num_steps=num_steps,
    )
    instructions += machine.handle(Welcomed(joined.welcome.heads, joined.welcome.rows), options.clock.now())
    if record.rollbacks:
        instructions += machine.handle(RolledBack(record.rollbacks[-1].versions), options.clock.now())
    if joined.folder is not None:
        options.checks.use_folder(joined.folder, joined.welcome.store)
    executor = joined.access.bind(joined.manifest, machine, joined.log)
    executor.deltas.use_features(record.features, joined.manifest)
    if checkpoint is not None:
        executor.restore(checkpoint)
    elif joined.loaded is not None:
        executor.adopt_copies(joined.loaded.is_copy_by_key)
    if is_abandoned:
        executor.drop_optimizer_state()  # which the script may have loaded
    own_progress = OwnProgress(options, machine, reporter, executor.non_finite, tokens)
    executor.comm_thread = CommThread(
        joined.connection,
        record.sync,
        executor.flat,
        executor.deltas,
        learner=joined.name,
        address=options.route.address,
        payloads={} if checkpoint is None else checkpoint.payloads,
        shards=joined.welcome.shards,
        progress=own_progress.message,
        clock=options.clock,
        log=joined.log,
        check_model=options.checks.find_suspects,
        ordered_set=lambda: options.checks.ordered_set,
        features=record.features,
        shares_cpu=all(parameter.is_cpu for parameter in options.model.parameters()),
        older=None if checkpoint is None else _older_versions(joined, checkpoint),
    )
    executor.execute(instructions)
    return executor, own_progress


def _older_versions(joined: Joiner, checkpoint: Checkpoint) -> dict[int, CachedVersion]:
    """Return the saved versions that precede the heads, whose digests will therefore verify them.

    A fragment that starts over then downloads only the updates that it missed, and not all its values.
    """
    return {
        head.fragment: CachedVersion(version, checkpoint.anchors[head.fragment])
        for head in joined.welcome.heads
        if (version := checkpoint.anchor_versions.get(head.fragment, head.version)) < head.version
    }


def _may_predate_rollback(joined: Joiner, checkpoint: Checkpoint | None) -> bool:
    """Return whether the run was rolled back, and nothing shows that this learner's state is from after that."""
    if not (rollbacks := joined.record.rollbacks):
        return False
    if checkpoint is not None:
        return predates_rollback(checkpoint.books, rollbacks[-1].versions)
    return joined.loaded is None or joined.loaded.num_rollbacks < len(rollbacks)


def _read_checkpoint(joined: Joiner) -> Checkpoint | None:
    if joined.folder is None:
        return None
    record = joined.record
    checkpoint = read_checkpoint(
        joined.folder,
        learner=joined.name,
        run=record.run,
        manifest_digest=record.manifest_digest,
        log=joined.log,
        has_local_tensors=bool(joined.options.local_tensors),
    )
    if checkpoint is not None:  # which may be from an earlier release, or from before a rollback
        with suppress(OSError):  # the next checkpoint tries again, and reports a failure
            write_record(joined.folder, record, joined.welcome.store)
    return checkpoint


def _newest_counters(joined: Joiner, counted: Checkpoint | SavedState | None) -> tuple[int, int] | None:
    """Return the steps and tokens to count on from. The run may have later work than a rare checkpoint."""
    later = joined.folder and read_counters(joined.folder, store=joined.welcome.store, learner=joined.name)
    return max(((one.num_steps, one.tokens) for one in (counted, later) if one), default=None)
