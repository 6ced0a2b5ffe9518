"""Join a run: take a learner ID, connect, restore the checkpoint, and build and start the components."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from isles.proto.auth.key_files import read_client_key
from isles.proto.client.blob_cache import BlobCache
from isles.proto.client.connection import Connection
from isles.proto.client.link_warnings import LinkWarnings
from isles.proto.config.loader import variable_name
from isles.proto.config.timeouts import broker_timeouts, check_times, times_of
from isles.proto.messages import Report
from isles.proto.observability.declaration import declare
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.logs import Logger, identify, make_logger
from isles.proto.run.features import AUTO_INTERVAL, PRIVATE_SITES
from isles.proto.run.manifest import summarize_roles
from isles.proto.transport.hop_failures import HOP_FAILURES
from isles.workers.learner.checkpoint import (
    Checkpoint,
    CheckpointWriter,
    SavedCounters,
    check_folder,
    origin_of,
    read_checkpoint,
    read_counters,
    write_record,
)
from isles.workers.learner.checks.local_training import START_OVER, check_training_is_kept
from isles.workers.learner.comm.fingerprints import ONE_WORKER_ONLY, check_corpus, check_script
from isles.workers.learner.comm.learner_id import acquire_identity
from isles.workers.learner.comm.next_run import NextRun
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.comm.run_progress import RunProgress, warn_if_ignored
from isles.workers.learner.comm.run_record import read_status
from isles.workers.learner.comm.script_fingerprints import script_fingerprints
from isles.workers.learner.comm.script_settings import script_settings
from isles.workers.learner.comm.thread import LOST_SECONDS, CommThread
from isles.workers.learner.environment import worker_settings
from isles.workers.learner.identity import IdentityLock
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.privacy.ledger_places import ledger_places
from isles.workers.learner.seeding import worker_seed
from isles.workers.learner.session.best_scores import BestScores
from isles.workers.learner.session.checkpoint_schedule import DEFAULT_SECONDS, CheckpointSchedule
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.join import Joined, Joiner, await_heads
from isles.workers.learner.session.leader import Leader
from isles.workers.learner.session.model_access import ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.pacer import Pacer
from isles.workers.learner.session.progress import OwnProgress
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.session.validation import SiteValidation
from isles.workers.learner.sync.delta_buffers import CachedVersion
from isles.workers.learner.sync.events import Instruction, RolledBack, Welcomed, log_rolled_back
from isles.workers.learner.sync.fragment_state import predates_rollback
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.telemetry import MetricWindow, Reporter
from isles.workers.learner.tensors.inspection import check_optimizer
from isles.workers.learner.tensors.local_tensors import check_patterns
from isles.workers.learner.tensors.names import entry_names


def lock_identity(options: Options, should_stop: Callable[[], bool]) -> IdentityLock:
    """Return the learner's ID and checkpoint folder. Raises what `acquire_identity` and `NextRun` raise."""

    def enter(folder: Path) -> None:
        # With a store, the built-in trainer has chosen its run.
        if options.connect is None and not (options.hello.store or options.is_alone):
            status = partial(read_status, options.route, options.join_timeout_seconds, should_stop)
            log, settings = options.log or default_log(options.hello.id), worker_settings("follow_any_run")
            NextRun(settings, status, log, keeps_all=bool(options.local_tensors)).enter(folder)

    if options.owns_checkpoint_dir:
        if options.checkpoint_dir is not None:
            enter(options.checkpoint_dir)
        return IdentityLock(options.hello.id, options.checkpoint_dir)
    return acquire_identity(
        options.hello.id,
        options.checkpoint_dir,
        route=options.route if options.connect is None else None,
        region=options.hello.region,
        timeout_seconds=options.join_timeout_seconds,
        should_stop=should_stop,
        on_locked=enter,
    )


def default_log(name: str, level: str = "") -> Logger:
    """Log to the file that the environment names, or else to standard error, where only warnings are worth a line."""
    file = os.environ.get(variable_name("log.file"))
    level = level or os.environ.get(variable_name("log.level"), "")
    if level not in ("debug", "info", "warning", "error"):
        level = "info" if file else "warning"
    return make_logger("worker", name or "worker", file=Path(file) if file else None, level=level)


def open_ledger(options: Options, privacy: PrivacyGuard, identity: IdentityLock, log: Logger) -> None:
    """Open the guard with this site's ledger, and log where that is."""
    key, hello = options.route.key, options.hello
    key_name = "" if key is None or options.connect is not None else read_client_key(key).name
    places = ledger_places(identity, key_name, hello.region, privacy.num_examples, is_named=bool(hello.id))
    places.announce(privacy.open(places), identity.name, log)


class Startup:
    """One attempt to join. Call `join`, keep its components so that they can be closed, and then call `start`.

    Args:
        options: The learner's configuration.
        access: Reads and writes the model.
        identity: The learner's ID and checkpoint folder.
        loaded: The state from `Learner.load_state_dict`, if any.
        tokens: The token count to begin with if there is neither that state nor a checkpoint.
    """

    def __init__(
        self, options: Options, access: ModelAccess, identity: IdentityLock, loaded: SavedState | None, tokens: int
    ) -> None:
        if options.private_data:
            declare(DataUse.PRIVATE)
        self._options = options
        self._access = access
        self._name, self._folder = identity.name, identity.folder
        self._loaded = loaded
        self._tokens = tokens
        self._hello = options.hello
        if not options.hello.id:
            self._hello = options.hello.model_copy(update={"id": identity.name, "rejoin": identity.rejoin})
        self._log = options.log or default_log(self._name)
        identify(self._log, region=self._hello.region)
        HOP_FAILURES.log_with(self._log.warning)
        self._progress_log = options.log or default_log(self._name, "info")
        if options.privacy is not None:
            open_ledger(options, options.privacy, identity, self._progress_log)
            self._hello = self._hello.changed(privacy=options.privacy.report())
        self._connection: Connection
        self._joined: Joined
        self._has_checkpoint = False

    def join(self, metrics: MetricWindow) -> Leader:
        """Join or start the run, and build the components."""
        options, access, folder = self._options, self._access, self._folder
        if folder is not None:
            check_folder(folder)
            access.use_folder(folder)
        tensors = access.describe()
        is_shared = any(spec.is_synchronised for spec in tensors.specs)
        check_patterns(
            options.local_tensors, [*tensors.names, *entry_names(options.model)], has_shared_parameters=is_shared
        )
        run, store = ("", "") if folder is None else origin_of(folder)
        resumes = self._loaded.run if self._loaded else run
        check_optimizer(options.model, *options.optimizers)
        found = script_fingerprints(options.model, options.optimizers, options.local_tensors, options.tokenizer)
        found |= options.schedule
        found |= dict.fromkeys(found.keys() & ONE_WORKER_ONLY.keys(), self._name)
        self._hello = self._hello.changed(fingerprints=found)
        self._connection = self._connect(run, store)
        self._connection.warnings = LinkWarnings("worker", self._log, options.clock.now())
        if folder is not None:
            self._connection.cache = BlobCache(folder / "joining")
        try:
            joiner = Joiner(options, access, self._connection, tensors, self._log, self._progress_log, resumes, folder)
            self._joined = joiner.join()
            declare(DataUse.PRIVATE if options.has_private_data(self._joined.record) else DataUse.SHARED)
            self._check_settings()
            self._report_script()
            return self._build(metrics)
        except BaseException:
            self._connection.close()
            raise

    def start(self, leader: Leader) -> None:
        """Start the threads and hooks, and wait for the versions that were newest when this learner joined."""
        options, joined = self._options, self._joined
        if options.privacy is not None:
            options.privacy.start(leader.machine.num_steps, leader.run_progress.ends_loop)
            leader.run_progress.is_site_spent = options.privacy.is_spent
        if PRIVATE_SITES in joined.record.features:
            leader.own_progress.pacer = Pacer(
                leader.read_pace, self._access.poll_stop, options.clock, self._progress_log
            )
        leader.comm_thread.start()
        leader.executor.start()
        await_heads(leader, joined.welcome.heads)
        if self._connection.cache is not None:
            self._connection.cache.delete()
        leader.own_progress.restart_step_timer()
        leader.checkpoints.start()
        if options.local_tensors and self._folder is not None and not self._has_checkpoint:
            leader.checkpoints.write(is_last=True)  # so that a restart without one proves a loss
            leader.checkpoints.wait()
            (self._folder / START_OVER).unlink(missing_ok=True)
        fields = {"versions": leader.machine.versions, "progress": round(leader.run_progress.progress, 4)}
        identify(self._log, run=joined.record.run)
        self._log.info("learner.joined", learner=self._name, region=self._hello.region, **fields)
        self._log.info("model.described", learner=self._name, **summarize_roles(joined.manifest))
        if options.num_shards:
            leader.request_shards(RequestShards(options.num_shards, {}))

    def _connect(self, run: str, store: str) -> Connection:
        """Name the checkpoint's run and store in HELLO, so that a broker with another store refuses it."""
        options, log, hello = self._options, self._log, self._hello
        if store and hello.run in ("", run):  # `read_checkpoint` reports one of a differently named run
            hello = hello.model_copy(update={"run": run, "store": store})
        if self._loaded is not None and not hello.store:
            hello = hello.model_copy(update={"run": hello.run or self._loaded.run, "store": self._loaded.store})
        if options.connect is not None:
            return Connection(hello, options.connect(), options.clock)
        return options.route.connect(
            hello,
            options.clock,
            lambda address, seconds: log.warning("way.changed", address=address, silent_seconds=round(seconds, 1)),
        )

    def _check_settings(self) -> None:
        """Compare this learner's timeouts, script, data and budget with those of the run."""
        options, record = self._options, self._joined.record
        times = {
            "worker.join_timeout_seconds": options.join_timeout_seconds,
            "worker.drain_timeout_seconds": options.drain_timeout_seconds,
            "worker.checkpoint_seconds": self._checkpoint_seconds,
            "learner.lost_seconds": LOST_SECONDS,
        }
        check_times(times_of("sync", record.sync) | broker_timeouts(self._joined.welcome.limits) | times, self._log)
        check_script(record, self._hello.fingerprints)
        if not options.has_private_data(record):
            check_corpus(record, options.corpus_digest)
        if options.new_run is not None:
            warn_if_ignored(
                options.wanted_budget(options.new_run.budget, record), record, options.route.broker, self._log
            )

    def _report_script(self) -> None:
        """Describe a script. This cannot be part of HELLO, since only the run's record shows that it is private."""
        options, record = self._options, self._joined.record
        if not record.task:
            has_trained = any(head.version for head in self._joined.welcome.heads)
            is_private = options.has_private_data(record)
            settings = script_settings(options.optimizers, is_private=is_private, has_trained=has_trained)
            if settings:
                self._connection.ask(Report(name="", value=0.0, settings=settings))

    def _build(self, metrics: MetricWindow) -> Leader:
        """Build the components, restoring the parts of the checkpoint that agree with the broker's ledger."""
        options, joined, record = self._options, self._joined, self._joined.record
        reporter = Reporter(options.model, self._name, self._log, options.clock.now())
        checkpoint = self._read_checkpoint()
        self._has_checkpoint = checkpoint is not None
        counted = checkpoint or self._loaded
        num_steps, tokens = self._newest_counters(counted)
        is_restored_by_script = checkpoint is None and (self._loaded is not None or options.is_resumed_by_script)
        if options.local_tensors and not is_restored_by_script:
            check_training_is_kept(self._name, checkpoint, joined.welcome.rows, self._folder, self._log)
        instructions: list[Instruction] = []
        if is_abandoned := self._may_predate_rollback(checkpoint):
            checkpoint = None  # only its counters and data position still hold
            instructions += [log_rolled_back(self._name)] if counted else []
        machine = SyncStateMachine(
            record.sync,
            self._name,
            self._hello.incarnation,
            has_buffers=joined.manifest.fragments[-1].is_buffers,
            is_staggered=joined.is_staggered,
            is_automatic=AUTO_INTERVAL in record.features,
            restored=None if checkpoint is None else checkpoint.books,
            anchor_versions={} if checkpoint is None else checkpoint.anchor_versions,
            cursor=None if counted is None else counted.cursor,
            num_steps=num_steps,
        )
        instructions += machine.handle(Welcomed(joined.welcome.heads, joined.welcome.rows), options.clock.now())
        if record.rollbacks:
            instructions += machine.handle(RolledBack(record.rollbacks[-1].versions), options.clock.now())
        if self._folder is not None:
            options.checks.use_folder(self._folder, joined.welcome.store)
        executor = self._access.bind(joined.manifest, machine, self._log)
        executor.deltas.use_features(record.features, joined.manifest)
        if checkpoint is not None:
            executor.restore(checkpoint)
        elif self._loaded is not None:
            executor.adopt_copies(self._loaded.is_copy_by_key)
        if is_abandoned:
            executor.drop_optimizer_state()  # which the script may have loaded
        own_progress = OwnProgress(options, machine, reporter, executor.non_finite, tokens)
        executor.comm_thread = CommThread(
            self._connection,
            record.sync,
            executor.flat,
            executor.deltas,
            learner=self._name,
            address=options.route.address,
            payloads={} if checkpoint is None else checkpoint.payloads,
            shards=joined.welcome.shards,
            progress=own_progress.message,
            clock=options.clock,
            log=self._log,
            check_model=options.checks.find_suspects,
            ordered_set=lambda: options.checks.ordered_set,
            features=record.features,
            shares_cpu=all(parameter.is_cpu for parameter in options.model.parameters()),
            older=None if checkpoint is None else self._older_versions(checkpoint),
        )
        executor.execute(instructions)
        watch, welcome = executor.comm_thread.watch, joined.welcome
        watch.scaling, watch.best_scores = welcome.scaling, welcome.best_scores
        watch.validates_for_site = welcome.validates_for_site
        validation = SiteValidation(options, executor, record, self._name, self._log)
        may_send = (validation.is_reported or not options.has_private_data(record)) and not validation.is_withheld
        return Leader(
            options=options,
            access=self._access,
            log=self._log,
            progress_log=self._progress_log,
            store=welcome.store,
            metrics=metrics,
            data_seed=worker_seed(record, self._name, machine.num_steps, is_private=True),
            machine=machine,
            executor=executor,
            comm_thread=executor.comm_thread,
            run_progress=RunProgress(record, machine, executor.comm_thread, own_progress.counters, self._log),
            own_progress=own_progress,
            checkpoints=self._schedule_checkpoints(machine, executor, own_progress),
            validation=validation,
            best_scores=BestScores(executor.comm_thread if may_send else None, self._folder, welcome.store),
        )

    def _older_versions(self, checkpoint: Checkpoint) -> dict[int, CachedVersion]:
        """Return the saved versions that precede the heads, whose digests will therefore verify them.

        A fragment that starts over then downloads only the updates that it missed, and not all its values.
        """
        return {
            head.fragment: CachedVersion(version, checkpoint.anchors[head.fragment])
            for head in self._joined.welcome.heads
            if (version := checkpoint.anchor_versions.get(head.fragment, head.version)) < head.version
        }

    def _may_predate_rollback(self, checkpoint: Checkpoint | None) -> bool:
        """Return whether the run was rolled back, and nothing shows that this learner's state is from after that."""
        if not (rollbacks := self._joined.record.rollbacks):
            return False
        if checkpoint is not None:
            return predates_rollback(checkpoint.books, rollbacks[-1].versions)
        return self._loaded is None or self._loaded.num_rollbacks < len(rollbacks)

    def _read_checkpoint(self) -> Checkpoint | None:
        if self._folder is None:
            return None
        record = self._joined.record
        checkpoint = read_checkpoint(
            self._folder,
            learner=self._name,
            run=record.run,
            manifest_digest=record.manifest_digest,
            log=self._log,
            has_local_tensors=bool(self._options.local_tensors),
        )
        if checkpoint is not None:  # which may be from an earlier release, or from before a rollback
            with suppress(OSError):  # the next checkpoint tries again, and reports a failure
                write_record(self._folder, record, self._joined.welcome.store)
        return checkpoint

    def _newest_counters(self, counted: Checkpoint | SavedState | None) -> tuple[int, int]:
        """Return the steps and tokens to count on from. The run may have later work than a rare checkpoint."""
        later = self._folder and read_counters(self._folder, store=self._joined.welcome.store, learner=self._name)
        return max(((one.num_steps, one.tokens) for one in (counted, later) if one), default=(0, self._tokens))

    @property
    def _checkpoint_seconds(self) -> float:
        return DEFAULT_SECONDS if self._options.checkpoint_seconds is None else self._options.checkpoint_seconds

    def _schedule_checkpoints(
        self, machine: SyncStateMachine, executor: SyncExecutor, own_progress: OwnProgress
    ) -> CheckpointSchedule:
        name, folder, clock = self._name, self._folder, self._options.clock
        record, store = self._joined.record, self._joined.welcome.store

        def capture(is_last: bool) -> Checkpoint | None:
            return executor.capture_checkpoint(record, store, own_progress.tokens, is_last=is_last)

        num_saved = 0

        def counters() -> SavedCounters | None:
            nonlocal num_saved
            before, num_saved = num_saved, machine.num_contributions
            found = SavedCounters(store=store, learner=name, num_steps=machine.num_steps, tokens=own_progress.tokens)
            return found if num_saved > before else None  # work that was never sent is repeated

        is_private = self._options.has_private_data(self._joined.record)
        has_only_copy = is_private or bool(self._options.local_tensors)
        is_limited = self._options.checkpoint_seconds is None and not (has_only_copy or machine.sync.is_deterministic)

        def may_wait() -> bool:
            return is_limited and not executor.comm_thread.outage

        writer = None
        if folder is not None:
            writer = CheckpointWriter(folder, learner=name, clock=clock, log=self._log, is_private=is_private)
        return CheckpointSchedule(writer, capture, self._checkpoint_seconds, clock, may_wait, counters)
