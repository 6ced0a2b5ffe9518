"""Join a run, or start it from this learner's weights if the broker has none.

The first INIT wins atomically. Later learners adopt the run record and the stored versions, so a new learner's weights
never replace an existing run's parameters.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from isles.proto.client.blob_cache import BlobCache
from isles.proto.client.connection import ClientEvent, Connection, raise_if_refused
from isles.proto.client.link_warnings import LinkWarnings
from isles.proto.client.progress import StallTimer
from isles.proto.client.protocol import Answered, Notified, Welcomed, as_error
from isles.proto.codec.torch_codec import encode_state
from isles.proto.config.timeouts import broker_timeouts, check_times, times_of
from isles.proto.errors import (
    EXPORT_FIRST,
    KEEP_LEDGER,
    ConfigError,
    FencedError,
    ManifestError,
    ManifestMismatchError,
    RefusedError,
    ScriptError,
    UnreachableError,
)
from isles.proto.messages import (
    COUNT_MAX,
    AskStatus,
    BlobRef,
    Head,
    Hello,
    Init,
    Initialised,
    Message,
    Report,
    Status,
    Stored,
    Upload,
    VersionInfo,
    Welcome,
)
from isles.proto.observability.declaration import declare
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.logs import Logger, identify
from isles.proto.rules.automatic import automatic_keys
from isles.proto.rules.sizing import ModelSize, blob_bytes_bound
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.local_tensors import recorded_patterns
from isles.proto.run.manifest import FLOAT_DTYPES, Manifest, TensorSpec
from isles.proto.run.record import RunRecord, SyncSettings
from isles.proto.run.script_differences import script_alert
from isles.proto.runtime.advice import advised
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.quantities import counted
from isles.proto.transport.hop_failures import HOP_FAILURES
from isles.workers.learner.checkpoint import check_folder, origin_of
from isles.workers.learner.comm.fingerprints import (
    ONE_WORKER_ONLY,
    check_corpus,
    check_fingerprints,
    check_script,
    model_fingerprints,
)
from isles.workers.learner.comm.global_parameters import parameters_digest
from isles.workers.learner.comm.join_progress import JoinProgress
from isles.workers.learner.comm.labels import check_labels, stated_labels
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.comm.preflight import check_limits, check_machine, check_store
from isles.workers.learner.comm.run_progress import warn_if_ignored
from isles.workers.learner.comm.run_record import LEAVE_SECONDS, SLICE_SECONDS
from isles.workers.learner.comm.script_fingerprints import script_fingerprints
from isles.workers.learner.comm.script_settings import script_settings
from isles.workers.learner.comm.thread import LOST_SECONDS
from isles.workers.learner.identity import IdentityLock
from isles.workers.learner.session.checkpoint_schedule import checkpoint_seconds
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.model_access import ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.repeated_join import check_not_repeated
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.session.startup import default_log, open_ledger
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import ModelTensors, check_optimizer
from isles.workers.learner.tensors.local_tensors import check_patterns
from isles.workers.learner.tensors.names import entry_names
from isles.workers.learner.tensors.sketches import matched_specs

RUN_POLL_SECONDS: Final = 2.0
"""Poll interval while waiting for a run to start, in case the notification is lost."""

FIRST_VERSION_TRIES_MAX: Final = 3
"""INIT attempts before the broker's error is raised."""
JOIN_COPIES_MAX: Final = 32
"""Downloads count as progress up to this many times the model's size, so that endless retries still time out."""


class Joiner:
    """One attempt to join. Each wait times out once it makes no progress. The caller must close `connection`.

    `loaded` is the state from `Learner.load_state_dict`, if any.
    """

    welcome: Welcome
    record: RunRecord
    manifest: Manifest
    """Set by `join`: the state of the run when this learner's incarnation became the current one."""

    def __init__(
        self, options: Options, access: ModelAccess, identity: IdentityLock, loaded: SavedState | None
    ) -> None:
        if options.private_data:
            declare(DataUse.PRIVATE)
        self.options, self.access, self.loaded = options, access, loaded
        self.name, self.folder = identity.name, identity.folder
        self.log = options.log or default_log(self.name)
        self.progress_log = options.log or default_log(self.name, "info")
        identify(self.log, region=options.hello.region)
        HOP_FAILURES.log_with(self.log.warning)
        if options.privacy is not None:
            open_ledger(options, options.privacy, identity, self.progress_log)
        self._address, self._timeout_seconds = options.route.address, options.join_timeout_seconds
        self._progress: JoinProgress | None = None
        self._is_machine_checked = False
        self._session = ""
        self._tensors = self._describe()
        self._labels = stated_labels(self._tensors.model, options.local_tensors)
        self._fingerprints = model_fingerprints(self._tensors, options.local_tensors, options.tokenizer)
        run, store = ("", "") if self.folder is None else origin_of(self.folder)
        self._resumes = loaded.run if loaded else run
        """The run of a checkpoint. With one, no new run is ever started."""
        self.connection = self._connect(self._hello(identity, run, store))

    def _describe(self) -> ModelTensors:
        """Check the checkpoint folder, the model and the optimizers."""
        options = self.options
        if self.folder is not None:
            check_folder(self.folder)
            self.access.use_folder(self.folder)
        tensors = self.access.describe()
        is_shared = any(spec.is_synchronised for spec in tensors.specs)
        names = [*tensors.names, *entry_names(options.model)]
        check_patterns(options.local_tensors, names, has_shared_parameters=is_shared)
        check_optimizer(options.model, *options.optimizers)
        return tensors

    def _hello(self, identity: IdentityLock, run: str, store: str) -> Hello:
        """Name the checkpoint's `run` and `store`, so that a broker with another store refuses this learner."""
        options, hello = self.options, self.options.hello
        found = script_fingerprints(options.model, options.optimizers, options.local_tensors, options.tokenizer)
        found |= options.schedule
        found |= dict.fromkeys(found.keys() & ONE_WORKER_ONLY.keys(), self.name)
        if not hello.id:
            hello = hello.model_copy(update={"id": identity.name, "rejoin": identity.rejoin})
        if options.privacy is not None:
            hello = hello.changed(privacy=options.privacy.report())
        if store and hello.run in ("", run):  # `read_checkpoint` reports one of a differently named run
            hello = hello.model_copy(update={"run": run, "store": store})
        if self.loaded is not None and not hello.store:
            hello = hello.model_copy(update={"run": hello.run or self.loaded.run, "store": self.loaded.store})
        return hello.changed(fingerprints=found)

    def _connect(self, hello: Hello) -> Connection:
        def warn(address: str, seconds: float) -> None:
            self.log.warning("way.changed", address=address, silent_seconds=round(seconds, 1))

        connect, route, clock = self.options.connect, self.options.route, self.options.clock
        connection = Connection(hello, connect(), clock) if connect else route.connect(hello, clock, warn)
        connection.warnings = LinkWarnings("worker", self.log, clock.now())
        if self.folder is not None:
            connection.cache = BlobCache(self.folder / "joining")
        return connection

    def join(self) -> None:
        """Block until this learner has joined the run.

        Raises:
            UnreachableError: On timeout or a stop request.
            RefusedError: If the broker refuses or fences (FencedError) this learner.
            ConfigError: If the model exceeds a limit, the broker's disk or this machine's memory.
            ManifestError: If the model cannot be synchronised.
            ManifestMismatchError: If the model differs from the run's.
        """
        try:
            self._join()
        except FencedError:
            raise
        except (
            ConfigError,
            RefusedError,
            ManifestError,
            ManifestMismatchError,
            ScriptError,
            UnreachableError,
        ) as error:
            # The broker may have admitted this learner already. Leave, so that no round waits for it.
            if self._session:
                is_mismatch = isinstance(error, ManifestMismatchError)
                self.connection.leave_and_wait(self._session, LEAVE_SECONDS, is_mismatch=is_mismatch)
            raise
        declare(DataUse.PRIVATE if self.options.has_private_data(self.record) else DataUse.SHARED)
        self._check_settings()
        self._report_script()

    def _join(self) -> None:
        welcome, fault = self._say_hello(), ""
        if welcome.run_record is None and self._resumes:
            raise RefusedError(
                f"The broker at {self._address} has no run, but this worker's checkpoint belongs to run "
                f"{self._resumes}: its store was emptied, or this is another broker. Restore the old store. If that "
                f"run is lost, {EXPORT_FIRST}. Then restart all workers with empty checkpoint folders. {KEEP_LEDGER}"
            )
        for _ in range(FIRST_VERSION_TRIES_MAX):
            if welcome.run_record is None and self.options.new_run is not None:
                of_script = {} if self.options.new_run.task else self.connection.client.hello.fingerprints
                new_run = replace(
                    self.options.new_run, labels=self._labels, fingerprints=self._fingerprints | of_script
                )
                fault = self._start_run(new_run)
                welcome = self._say_hello()
                if welcome.run_record is None and fault:
                    self.log.warning("message.refused", code="init", text=fault)
        timer = StallTimer(self._timeout_seconds, self.options.clock.now, lambda: welcome.bytes_starting)
        while welcome.run_record is None:
            if self.options.new_run is not None:
                raise RefusedError(f"The broker at {self._address} rejected this worker's INIT: {fault}")
            self._wait_for_start(timer.left())
            welcome = self._say_hello()
        self.welcome, self.record = welcome, welcome.run_record
        check_not_repeated(welcome, self.record, self.options)
        self._check(self.record)
        if welcome.sites_awaited:
            self._await_sites()

    def _await_sites(self) -> None:
        """Wait until the broker has the sites that its operator requires. That may take hours, so it has no timeout."""
        num_logged = 0
        while num_awaited := (welcome := self._say_hello()).sites_awaited:
            if num_awaited != num_logged:
                num_logged = num_awaited
                text = f"Waiting for {counted(num_awaited, 'more site')} to join. The run's status names them."
                self.progress_log.info("sites.awaited", num_awaited=num_awaited, text=text)
            self._poll_until(_is_start, RUN_POLL_SECONDS)
        self.welcome, self.record = welcome, welcome.run_record or self.record  # the budget may have grown

    def _start_run(self, new_run: NewRun) -> str:
        """Offer this model as version 0. Return the broker's error text, or an empty string."""
        manifest, traffic = new_run.manifest(self._tensors), self.connection.client.traffic
        self._check_machine(manifest, new_run.sync)
        if not check_new_run(new_run, manifest, self._ask, self.log):
            return ""
        if new_run.refusal:
            raise ScriptError(new_run.refusal)
        new_run, count = new_run.with_sketches(self._tensors, manifest), len(manifest.fragments)
        clock = self.options.clock
        self._progress = JoinProgress("uploading the parameters", count, traffic, clock, self.progress_log)
        try:
            flat = self.access.flatten(manifest)
            return offer_first_version(flat, new_run.record(manifest), self._ask)
        finally:
            self._progress = None

    def _check_machine(self, manifest: Manifest, sync: SyncSettings) -> None:
        if not self._is_machine_checked:
            self._is_machine_checked = True
            check_machine(ModelSize.of(manifest), sync, self.folder, self.log)

    def _check(self, record: RunRecord) -> None:
        if (patterns := recorded_patterns(record.task_settings)) != (own := self.options.local_tensors):
            raise ManifestMismatchError(
                f"Run {record.run} has local_tensors = {list(patterns)}, but this worker has "
                f"{list(own)}. Give every worker the same patterns; they are fixed when a run starts."
            )
        check_labels(record, self._labels, self.log, resumes=bool(self._resumes))
        tensors, manifest = self._tensors, Manifest.from_text(record.manifest)
        if manifest.mismatch(tensors.specs, tensors.aliases):  # the run may have wrapper prefixes, or other roles
            tensors = self.access.describe(manifest.names, manifest.roles)
        specs = matched_specs(tensors.specs, tensors.read_frozen, manifest, record.frozen_sketches)
        if difference := manifest.mismatch(specs, tensors.aliases):
            advice = _mismatch_advice(record, manifest, specs)
            raise ManifestMismatchError(f"This worker's model does not match run {record.run}: {difference}. {advice}")
        check_fingerprints(record, self._fingerprints)
        self._check_machine(manifest, record.sync)
        # From now on a broker that serves another run, or another model, refuses this process.
        hello = self.connection.client.hello
        update = {"run": record.run, "manifest_digest": manifest.digest}
        self.connection.client.hello = hello.model_copy(update=update)
        self.log.info("broker.joined", address=self._address, run=record.run)
        if alert := script_alert(record, hello.id, hello.fingerprints):
            self.log.warning("script.differs", learner=hello.id, text=alert.text)
        if ignored := sorted(hello.stated.keys() & automatic_keys(record.features)):
            text = (
                f"Run {record.run} synchronises automatically, although this worker sets {', '.join(ignored)}. To fix "
                "these values, give them to the process that creates a run, or use " + advised("change") + "."
            )
            self.log.warning("settings.ignored", keys=ignored, text=text)
        if hello.num_examples and PRIVATE_SITES not in record.features:
            text = (
                f"Run {record.run} weighs workers by their speed, not sites by their examples: it was started without "
                "private data, or by an earlier release. Start a new run to weigh the sites."
            )
            self.log.warning("sites.unweighted", text=text)
        self.manifest = manifest

    def _check_settings(self) -> None:
        """Compare this learner's timeouts, script, data and budget with those of the run."""
        options, record = self.options, self.record
        times = {
            "worker.join_timeout_seconds": options.join_timeout_seconds,
            "worker.drain_timeout_seconds": options.drain_timeout_seconds,
            "worker.checkpoint_seconds": checkpoint_seconds(options),
            "learner.lost_seconds": LOST_SECONDS,
        }
        check_times(times_of("sync", record.sync) | broker_timeouts(self.welcome.limits) | times, self.log)
        check_script(record, self.connection.client.hello.fingerprints)
        if not options.has_private_data(record):
            check_corpus(record, options.corpus_digest)
        if options.new_run is not None:
            warn_if_ignored(
                options.wanted_budget(options.new_run.budget, record), record, options.route.broker, self.log
            )

    def _report_script(self) -> None:
        """Describe a script. This cannot be part of HELLO, since only the run's record shows that it is private."""
        options, record = self.options, self.record
        if not record.task:
            has_trained = any(head.version for head in self.welcome.heads)
            is_private = options.has_private_data(record)
            settings = script_settings(options.optimizers, is_private=is_private, has_trained=has_trained)
            if settings:
                self.connection.ask(Report(name="", value=0.0, settings=settings))

    # --------------------------------------------------------------------------------------------------------- waiting

    def await_heads(self, executor: SyncExecutor) -> None:
        """Apply versions until those of `welcome` are held. Raises UnreachableError on a stall or a stop request."""
        machine, comm_thread, heads = executor.machine, executor.comm_thread, self.welcome.heads
        address, timeout_seconds, traffic = self._address, self._timeout_seconds, comm_thread.traffic
        progress = JoinProgress(
            "downloading the parameters", len(heads), traffic, self.options.clock, self.progress_log
        )
        moved = traffic.meter(JOIN_COPIES_MAX * blob_bytes_bound(comm_thread.num_values))
        timer = StallTimer(timeout_seconds, self.options.clock.now, lambda: (progress.num_done, moved()))

        def missing() -> list[Head]:
            versions = machine.versions
            return [head for head in heads if versions.get(head.fragment, -1) < head.version]

        # A resumed deterministic run applies newer versions at fixed steps.
        while not machine.is_ready or (missing() and not machine.sync.is_deterministic):
            if self.access.poll_stop():
                comm_thread.stop(leave_seconds=LEAVE_SECONDS)
                raise UnreachableError(f"stopped before the parameters had arrived from the broker at {address}")
            if (left := timer.left()) <= 0:
                raise UnreachableError(
                    f"Joined the broker at {address}, but the download of the parameters made no progress "
                    f"for {timeout_seconds:g} s ({len(missing())} of {len(heads)} fragments are missing). "
                    + traffic.advice
                )
            comm_thread.mailbox.wait(min(left, SLICE_SECONDS))
            executor.process_pending()
            progress.num_done = len(heads) - len(missing())
            progress.log_if_due()
        if self.connection.cache is not None:
            self.connection.cache.delete()

    def _say_hello(self) -> Welcome:
        self.connection.start()
        event = self._wait_until(lambda event: isinstance(event, Welcomed), "answered")
        assert isinstance(event, Welcomed)
        self._session = event.welcome.new_session
        return event.welcome

    def _ask(self, message: Message, payload: bytes | None = None) -> Message:
        """Return the reply. An upload ends with INITIALISED as soon as another worker has started the run."""

        def is_over(event: ClientEvent) -> bool:
            return event.ask is message if isinstance(event, Answered) else payload is not None and _is_start(event)

        self.connection.ask(message, payload)
        try:
            event = self._wait_until(is_over, "accepted this worker's model")
        finally:
            self.connection.client.forget(lambda asked: asked is message)
        if self._progress is not None:
            self._progress.num_done += 1
        return event.reply if isinstance(event, Answered) else Initialised(is_mine=False)

    def _wait_for_start(self, seconds_left: float) -> None:
        """Wait for another worker's INIT, or until the next poll is due."""
        self._poll_until(_is_start, min(seconds_left, RUN_POLL_SECONDS))
        if seconds_left <= 0:
            raise UnreachableError(
                f"The broker at {self._address} has no run yet, and no worker started one within "
                f"{self._timeout_seconds:g} s. Give this worker a budget (budget= or ISLES_RUN__TOKENS), or start one "
                "that has a budget. learner.steps and learner.epochs bring their own, and need no `with` block."
            )

    def _wait_until(self, is_wanted: Callable[[ClientEvent], bool], what: str) -> ClientEvent:
        event = self._poll_until(is_wanted, self._timeout_seconds)
        if event is None and self._progress is not None:
            raise UnreachableError(
                f"The upload of this worker's model to {self._address} made no progress for "
                f"{self._timeout_seconds:g} s. {self.connection.client.traffic.advice}"
            )
        if event is None:
            raise UnreachableError(
                f"No broker {what} at {self._address} within {self._timeout_seconds:g} s. Check that it is running and "
                "that its three ports are reachable from this machine."
            )
        return event

    def _poll_until(self, is_wanted: Callable[[ClientEvent], bool], seconds: float) -> ClientEvent | None:
        timer = StallTimer(seconds, self.options.clock.now, self.connection.client.traffic.moved)
        while (left := timer.left()) > 0:
            if self._progress is not None:
                self._progress.log_if_due()
            if self.access.poll_stop():
                raise UnreachableError(f"stopped before the broker at {self._address} admitted this worker")
            for event in self.connection.poll(min(left, SLICE_SECONDS)):
                raise_if_refused(event, self._address)
                if is_wanted(event):
                    return event
        return None


def _mismatch_advice(record: RunRecord, manifest: Manifest, specs: list[TensorSpec]) -> str:
    """Return the remedy for the first tensor that differs."""
    if record.task:
        return "Build it from the run's task and task settings."
    own = {spec.name: spec for spec in specs}
    theirs = next((spec for spec in manifest.tensors if own.get(spec.name, spec) != spec), None)
    types = {theirs.dtype, own[theirs.name].dtype} if theirs else set()
    if theirs and theirs.role == "frozen" and not types <= FLOAT_DTYPES:
        return "Give every worker the same model. Quantise it alike everywhere, or load one quantised checkpoint."
    if theirs and len(types) > 1:
        return f"Use {theirs.dtype} for it here too. Only frozen weights may differ in type, in runs since 0.10.0."
    return "Give every worker the same model."


def _is_start(event: ClientEvent) -> bool:
    return isinstance(event, Notified) and event.hint.kind == "initialised"


def check_new_run(new_run: NewRun, manifest: Manifest, ask: Callable[..., Message], log: Logger) -> bool:
    """Return whether the broker still has no run. Raises ConfigError if it cannot hold this one."""
    status = ask(AskStatus(reports_after=COUNT_MAX))
    if isinstance(status, Status):
        if status.run:
            return False
        if status.limits is not None:
            check_limits(manifest, status.limits)
        check_store(ModelSize.of(manifest), new_run.sync, status, log, new_run.record(manifest).features)
    if (count := manifest.num_parameter_fragments) != new_run.sync.num_fragments:
        text = f"sync.num_fragments is unset, so this model gets {count}."
        log.info("fragments.chosen", num_fragments=count, text=text)
    return True


def offer_first_version(flat: FlatModel, record: RunRecord, ask: Callable[..., Message]) -> str:
    """Offer a model as version 0 of a new run. Return the broker's error text, or an empty string.

    `ask(message, payload)` must block for the reply. Fragments that the broker already has are not sent again.
    """
    versions = []
    for fragment in range(len(flat.num_values)):
        values = flat.gather(fragment)
        payload = encode_state(values)
        blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        reply = ask(Upload(blob=blob), payload)
        if not isinstance(reply, Stored):
            return _text_of(reply)
        digest = parameters_digest(values)
        versions.append(VersionInfo(fragment=fragment, version=0, parameters_digest=digest, parameters=blob))
    reply = ask(Init(run_record=record, versions=tuple(versions)))
    return _text_of(reply)


def _text_of(reply: Message) -> str:
    error = as_error(reply)
    return "" if isinstance(reply, Initialised) else f"{error.code}: {error.text}"
