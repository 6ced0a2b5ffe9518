"""Join a run, or start it from this learner's weights if the broker has none.

The first INIT wins atomically. Later learners adopt the run record and the stored versions, so a new learner's weights
never replace an existing run's parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from isles.proto.client.connection import ClientEvent, Connection, raise_if_refused
from isles.proto.client.protocol import Answered, Notified, Welcomed, as_error
from isles.proto.codec.torch_codec import encode
from isles.proto.config.timeouts import broker_timeouts, check_times, times_of
from isles.proto.digests import digest_of
from isles.proto.errors import FencedError, ManifestError, ManifestMismatchError, RefusedError, UnreachableError
from isles.proto.manifest import Manifest
from isles.proto.messages import BlobRef, Hello, Init, Initialised, Message, Stored, Upload, VersionInfo, Welcome
from isles.proto.observability.logs import Logger
from isles.proto.run_record import ABSOLUTE_BUFFERS, FIXED_ORDER_SUMS, Budget, RunRecord, Scalar, SyncSettings
from isles.proto.runtime.clock import Clock
from isles.workers.checkpoint import origin_of
from isles.workers.comm.global_parameters import PARAMETERS_CODEC, parameters_digest
from isles.workers.comm.run_record import LEAVE_SECONDS, SLICE_SECONDS
from isles.workers.comm.thread import LOST_SECONDS
from isles.workers.sync.state_machine import SyncStateMachine
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import ModelTensors, describe

RUN_POLL_SECONDS: Final = 2.0
"""Poll interval while waiting for a run to start, in case the notification is lost."""

FIRST_VERSION_TRIES_MAX: Final = 3
"""INIT attempts before the broker's error is raised."""

Flatten = Callable[[ModelTensors, Manifest], FlatModel]


@dataclass(frozen=True)
class NewRun:
    """The settings with which to start a run."""

    run: str
    sync: SyncSettings
    budget: Budget
    seed: int = 1
    task: str = ""
    task_settings: dict[str, Scalar] = field(default_factory=dict)
    corpus_digest: str = ""

    def record(self, manifest: Manifest) -> RunRecord:
        """Build the run record for a model with this manifest."""
        has_averages = any(spec.is_merged_buffer and spec.role == "buffer_average" for spec in manifest.tensors)
        return RunRecord(
            run=self.run,
            seed=self.seed,
            sync=self.sync,
            budget=self.budget,
            manifest_digest=manifest.digest,
            manifest=manifest.to_text(),
            task=self.task,
            task_settings=self.task_settings,
            corpus_digest=self.corpus_digest,
            features=(FIXED_ORDER_SUMS, ABSOLUTE_BUFFERS) if has_averages else (FIXED_ORDER_SUMS,),
        )


@dataclass(frozen=True)
class Joined:
    """The state of the run when this learner's incarnation became the current one."""

    welcome: Welcome
    record: RunRecord
    manifest: Manifest
    tensors: ModelTensors
    """The model's tensors under the manifest's names."""


class Joiner:
    """Performs the blocking join handshake, with a deadline."""

    def __init__(
        self,
        connection: Connection,
        tensors: ModelTensors,
        *,
        new_run: NewRun | None,
        address: str,
        timeout_seconds: float,
        should_stop: Callable[[], bool],
        clock: Clock,
        log: Logger,
        resumes: str = "",
        describe: Callable[..., ModelTensors] = describe,
        flatten: Flatten = FlatModel,
    ) -> None:
        """Set up the handshake. If `resumes` names the run of a checkpoint, no new run is ever started.

        A learner of several ranks passes its own `describe` and `flatten`.
        """
        self._connection = connection
        self._tensors = tensors
        self._new_run = new_run
        self._address = address
        self._timeout_seconds = timeout_seconds
        self._deadline = clock.now() + timeout_seconds
        self._should_stop = should_stop
        self._clock = clock
        self._log = log
        self._resumes = resumes
        self._describe = describe
        self._flatten = flatten
        self._session = ""

    def join(self) -> Joined:
        """Block until this learner has joined the run.

        Raises:
            UnreachableError: On timeout or a stop request.
            RefusedError: If the broker refuses or fences (FencedError) this learner.
            ManifestError: If the model cannot be synchronised.
            ManifestMismatchError: If the model differs from the run's.
        """
        try:
            return self._join()
        except FencedError:
            raise
        except (RefusedError, ManifestError, ManifestMismatchError, UnreachableError):
            # The broker may have admitted this learner already. Leave, so that no round waits for it.
            if self._session:
                self._connection.leave_and_wait(self._session, LEAVE_SECONDS)
            raise

    def _join(self) -> Joined:
        welcome, fault = self._say_hello(), ""
        if welcome.run_record is None and self._resumes:
            raise RefusedError(
                f"The broker at {self._address} has no run, but this learner's checkpoint belongs to run "
                f"{self._resumes}: its store was emptied, or this is another broker. Restore the old store, or restart "
                "all workers with empty checkpoint folders."
            )
        for _ in range(FIRST_VERSION_TRIES_MAX):
            if welcome.run_record is None and self._new_run is not None:
                fault = offer_first_version(self._tensors, self._new_run, self._ask, self._flatten)
                welcome = self._say_hello()
                if welcome.run_record is None and fault:
                    self._log.warning("message.refused", code="init", text=fault)
        while welcome.run_record is None:
            if self._new_run is not None:
                raise RefusedError(f"The broker at {self._address} rejected this worker's INIT: {fault}")
            self._wait_for_start()
            welcome = self._say_hello()
        return self._check(welcome, welcome.run_record)

    def _check(self, welcome: Welcome, record: RunRecord) -> Joined:
        tensors = self._tensors
        manifest = Manifest.build(tensors.specs, tensors.aliases, record.sync.num_fragments)
        if manifest.digest != record.manifest_digest:  # the run may be stored with wrapper prefixes
            tensors = self._describe(tensors.model, Manifest.from_text(record.manifest).names)
            manifest = Manifest.build(tensors.specs, tensors.aliases, record.sync.num_fragments)
        if manifest.digest != record.manifest_digest:
            difference = manifest.difference(Manifest.from_text(record.manifest))
            advice = (
                "Build it from the run's task and task settings."
                if record.task
                else "Give every learner the same model."
            )
            raise ManifestMismatchError(f"This worker's model does not match run {record.run}: {difference}. {advice}")
        # From now on a broker that serves another run, or another model, refuses this process.
        hello = self._connection.client.hello
        update = {"run": record.run, "manifest_digest": manifest.digest}
        self._connection.client.hello = hello.model_copy(update=update)
        self._log.info("broker.joined", address=self._address, run=record.run)
        return Joined(welcome, record, manifest, tensors)

    # --------------------------------------------------------------------------------------------------------- waiting

    def _say_hello(self) -> Welcome:
        self._connection.start()
        event = self._wait_until(lambda event: isinstance(event, Welcomed), "answered")
        assert isinstance(event, Welcomed)
        self._session = event.welcome.new_session
        return event.welcome

    def _ask(self, message: Message, payload: bytes | None = None) -> Message:
        self._connection.ask(message, payload)
        event = self._wait_until(
            lambda event: isinstance(event, Answered) and event.ask is message, "accepted this worker's model"
        )
        assert isinstance(event, Answered)
        return event.reply

    def _wait_for_start(self) -> None:
        """Wait for another worker's INIT, or until the next poll is due."""
        until = min(self._deadline, self._clock.now() + RUN_POLL_SECONDS)
        self._poll_until(lambda event: isinstance(event, Notified) and event.hint.kind == "initialised", until)
        if self._clock.now() >= self._deadline:
            raise UnreachableError(
                f"The broker at {self._address} has no run yet, and no worker started one within "
                f"{self._timeout_seconds:g} s. Give this learner a budget (budget= or ISLES_RUN__TOKENS), or start one "
                "that has a budget."
            )

    def _wait_until(self, is_wanted: Callable[[ClientEvent], bool], what: str) -> ClientEvent:
        event = self._poll_until(is_wanted, self._deadline)
        if event is None:
            raise UnreachableError(
                f"No broker {what} at {self._address} within {self._timeout_seconds:g} s. Check that it is running and "
                "that its three ports are reachable from this machine."
            )
        return event

    def _poll_until(self, is_wanted: Callable[[ClientEvent], bool], until: float) -> ClientEvent | None:
        while (left := until - self._clock.now()) > 0:
            if self._should_stop():
                raise UnreachableError(f"stopped before the broker at {self._address} admitted this worker")
            for event in self._connection.poll(min(left, SLICE_SECONDS)):
                raise_if_refused(event, self._address)
                if is_wanted(event):
                    return event
        return None


def with_origin(hello: Hello, checkpoint_dir: Path | None) -> Hello:
    """Add the checkpoint's run and store to a HELLO, so that a broker with another store refuses it.

    A checkpoint of a differently named run is ignored here; `read_checkpoint` reports it.
    """
    run, store = ("", "") if checkpoint_dir is None else origin_of(checkpoint_dir)
    return hello.model_copy(update={"run": run, "store": store}) if store and hello.run in ("", run) else hello


def check_learner_times(joined: Joined, own: Mapping[str, float], log: Logger) -> None:
    """Check this learner's timeouts, in seconds, against those of the run and broker, and log them once.

    Raises ConfigError if they are incompatible.
    """
    told = times_of("sync", joined.record.sync) | broker_timeouts(joined.welcome.limits)
    named = {f"worker.{name}_seconds": seconds for name, seconds in own.items()}
    check_times(told | named | {"learner.lost_seconds": LOST_SECONDS}, log)


def offer_first_version(
    tensors: ModelTensors, new_run: NewRun, ask: Callable[..., Message], flatten: Flatten = FlatModel
) -> str:
    """Offer a model as version 0 of a new run. Return the broker's error text, or an empty string.

    `ask(message, payload)` must block for the reply. Raises ManifestError if the model cannot be split as requested.
    """
    manifest = Manifest.build(tensors.specs, tensors.aliases, new_run.sync.num_fragments)
    flat = flatten(tensors, manifest)
    versions = []
    for fragment in range(len(manifest.fragments)):
        values = flat.gather(fragment)
        payload = encode(PARAMETERS_CODEC, values)
        blob = BlobRef(digest=digest_of(payload), size_bytes=len(payload))
        reply = ask(Upload(blob=blob), payload)
        if not isinstance(reply, Stored):
            return _text_of(reply)
        digest = parameters_digest(values)
        versions.append(VersionInfo(fragment=fragment, version=0, parameters_digest=digest, parameters=blob))
    reply = ask(Init(run_record=new_run.record(manifest), versions=tuple(versions)))
    return "" if isinstance(reply, Initialised) else _text_of(reply)


def _text_of(reply: Message) -> str:
    error = as_error(reply)
    return f"{error.code}: {error.text}"


def is_current(session: SyncStateMachine, heads: Mapping[int, int]) -> bool:
    """Return whether training may begin. A resumed deterministic run applies newer versions at fixed steps."""
    if not session.is_ready or session.sync.is_deterministic:
        return session.is_ready
    return all(session.versions[fragment] >= version for fragment, version in heads.items())
