"""Fetch the global parameters from the broker without joining as a learner, for evaluation and export."""

from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

import torch
from torch import Tensor, nn

from isles.proto.client.connection import Connection
from isles.proto.client.progress import StallTimer
from isles.proto.client.protocol import Fetched, FetchFailed, as_error
from isles.proto.codec import bound_bytes
from isles.proto.codec.parallel import vector_digest
from isles.proto.codec.registry import CODEC_NAMES
from isles.proto.codec.torch_codec import HOST, decode
from isles.proto.errors import ManifestMismatchError, PayloadError, UnreachableError, UsageError
from isles.proto.messages import (
    AskHistory,
    AskVersion,
    BlobRef,
    History,
    Message,
    VersionInfo,
    VersionReply,
)
from isles.proto.run.ids import FragmentId, Version
from isles.proto.run.manifest import MARKED_ROLES, Manifest, TensorSlice
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import Clock, SystemClock
from isles.workers.learner.comm.run_record import poll_events
from isles.workers.learner.tensors.names import named_tensors
from isles.workers.learner.tensors.observers import size_observers
from isles.workers.learner.tensors.slots import is_resized_table, rows_of, tensor_of

FETCHES_MAX: Final = 5
"""Fetch attempts per fragment. The store keeps only recent versions, so a blob can be pruned during a slow transfer;
the second attempt normally succeeds."""

ASK_SECONDS: Final = 15.0
"""Longest wait for a reply other than a blob; long enough for a broker restart."""


@dataclass(frozen=True)
class FragmentValues:
    """One fragment at one version."""

    version: Version
    tokens_total: int
    """Tokens in this version since version 0."""
    values: Tensor
    """float32 (values,): the tensors of the fragment, flattened, in manifest order."""


class GlobalParameters:
    """A local copy of the global parameters."""

    def __init__(self, record: RunRecord, fragments: Mapping[FragmentId, FragmentValues] | None = None) -> None:
        """Start empty or with `fragments`. Raises MessageError if the record's manifest is invalid."""
        self.record = record
        self.manifest = Manifest.from_text(record.manifest)
        self.fragments: dict[FragmentId, FragmentValues] = dict(fragments or {})

    @property
    def versions(self) -> dict[FragmentId, Version]:
        """Fragment -> version held."""
        return {fragment: held.version for fragment, held in sorted(self.fragments.items())}

    @property
    def tokens(self) -> float:
        """Merged tokens of all learners: mean over fragments, since each fragment counts each token."""
        trained = self._trained()
        return sum(held.tokens_total for held in trained) / max(1, len(trained))

    @property
    def progress(self) -> float:
        """The merged fraction of the budget, in [0, 1]."""
        versions = sum(held.version for held in self._trained())
        return self.record.progress(tokens_merged=self.tokens, rounds_committed=versions)

    @property
    def tokens_trained(self) -> float:
        """`tokens`, less those that a rollback has taken out of these weights."""
        rounds = self.record.round_of(self.versions)
        return self.record.net_totals(tokens_merged=self.tokens, rounds_committed=rounds)[0]

    def _trained(self) -> list[FragmentValues]:
        """Return all fragments except the buffer fragment, which is last and may never change."""
        return [held for fragment, held in self.fragments.items() if fragment < self.record.sync.num_fragments]

    def tensors(self) -> dict[str, Tensor]:
        """Return name -> tensor in the model's shape and dtype. A tied tensor appears under each of its names.

        Frozen tensors and unmerged buffers are not part of a version and are omitted. All fragments must be held.
        """
        return dict(self.each_tensor())

    def each_tensor(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the items of `tensors`, converting one at a time. A striped tensor comes with its last stripe."""
        unfinished: dict[str, Tensor] = {}
        for names, place, tensor in self._each_place():
            if (stripe := place.stripe) is None:
                yield from ((name, tensor) for name in names)
                continue
            if stripe.first == 0:
                unfinished[place.tensor_name] = tensor.new_empty(stripe.tensor.shape)
            rows_of(place, unfinished[place.tensor_name]).copy_(tensor)
            if stripe.first == stripe.step - 1:
                yield from dict.fromkeys(names, unfinished.pop(place.tensor_name)).items()

    def _each_place(self, skipped: Container[FragmentId] = ()) -> Iterator[tuple[list[str], TensorSlice, Tensor]]:
        """Yield the tensors and stripes outside `skipped` fragments in the model's dtype, each with all its names."""
        types = {spec.name: getattr(torch, spec.dtype) for spec in self.manifest.tensors}
        names = {name: [name] for name in types}
        for alias, owner in self.manifest.aliases.items():
            names[owner].append(alias)
        for fragment in (one for one in self.manifest.fragments if one.fragment_id not in skipped):
            values = self._values(fragment.fragment_id)
            for place in self.manifest.slices(fragment.fragment_id):
                name = place.tensor_name
                yield names[name], place, tensor_of(values[place.start : place.stop], place, types[name])
        for spec in self.manifest.tensors:
            if spec.role in MARKED_ROLES and not spec.num_values:  # in no fragment, but a strict load needs it
                empty = torch.empty(spec.shape, dtype=types[spec.name], device=HOST)
                yield names[spec.name], TensorSlice(spec.name, 0, 0, spec.vector_shape, spec.role), empty

    def _values(self, fragment: FragmentId) -> Tensor:
        return self.fragments[fragment].values

    def held(self, fragment: FragmentId) -> FragmentValues | None:
        """Return the version to which a fragment's updates can be added, if there is one."""
        return self.fragments.get(fragment)

    def put(self, fragment: FragmentId, fetched: FragmentValues) -> None:
        """Replace a fragment."""
        self.fragments[fragment] = fetched

    @torch.no_grad()
    def load_into(self, model: nn.Module, skipped: Container[FragmentId] = ()) -> None:
        """Copy the values into a model by name. Raises ManifestMismatchError if the model differs."""
        size_observers(model)
        own = named_tensors(model, self.manifest.names)
        for names, place, values in self._each_place(skipped):
            for name in names:
                self._load(name, own.get(name), place, values)

    def _load(self, name: str, tensor: Tensor | None, place: TensorSlice, values: Tensor) -> None:
        is_buffer = not isinstance(tensor, nn.Parameter)
        if tensor is not None and is_buffer and (not values.numel() or is_resized_table(tensor, values)):
            return  # a cache, which an earlier evaluation may have filled or grown
        shape = place.stripe.tensor.shape if place.stripe else tuple(values.shape)
        if tensor is None or tensor.shape != shape:
            what = "no such tensor" if tensor is None else f"the shape {tuple(tensor.shape)}"
            raise ManifestMismatchError(
                f"Tensor {name!r} of run {self.record.run} has the shape {shape}, but the local model has {what}. "
                "Build it from the run's task and task settings."
            )
        target = rows_of(place, tensor)
        if tensor.dim() and not tensor.is_contiguous() and torch.equal(target.cpu(), values.to(tensor.dtype)):
            return  # an expanded constant cannot be written
        target.copy_(values)


class StreamedParameters(GlobalParameters):
    """Fetches each fragment when its tensors are read, and keeps only its version and token count."""

    def __init__(self, record: RunRecord, fetch: Callable[[FragmentId], FragmentValues]) -> None:
        super().__init__(record)
        self._fetch = fetch

    def _values(self, fragment: FragmentId) -> Tensor:
        fetched = self._fetch(fragment)
        self.fragments[fragment] = replace(fetched, values=torch.empty(0))
        return fetched.values


class ModelParameters(GlobalParameters):
    """Keeps the values in a model, so that the process holds them once.

    This needs a fragment's tensors to be float32 parameters, since updates are added to exact values. Any other
    fragment, and one that does not match the model, is kept beside it until `load_into`.
    """

    def __init__(self, record: RunRecord, model: nn.Module) -> None:
        super().__init__(record)
        self._model = model
        self._digests: dict[FragmentId, str] = {}
        """The digest of each fragment that the model holds."""
        self._changing: set[FragmentId] = set()
        """The fragments that were found changed. From their next version on, they are kept beside the model."""

    def held(self, fragment: FragmentId) -> FragmentValues | None:
        """Return a copy of the fragment, or None if something has changed it, such as a task's validation."""
        if fragment not in self._digests:
            return super().held(fragment)
        values = self._gather(fragment)
        if values is None:
            self._changing.add(fragment)
            return None
        return replace(self.fragments[fragment], values=values)

    @torch.no_grad()
    def put(self, fragment: FragmentId, fetched: FragmentValues) -> None:
        self._digests.pop(fragment, None)
        if fragment not in self._changing and (pairs := self._pairs(fragment, fetched.values)):
            for parameter, values in pairs:
                parameter.copy_(values)
            self._digests[fragment] = parameters_digest(fetched.values)
            fetched = replace(fetched, values=torch.empty(0))
        super().put(fragment, fetched)

    def load_into(self, model: nn.Module, skipped: Container[FragmentId] = ()) -> None:
        super().load_into(model, self._digests if model is self._model else skipped)

    def _values(self, fragment: FragmentId) -> Tensor:
        if (held := self.held(fragment)) is None:
            raise UsageError(
                f"The model no longer holds the global parameters of fragment {fragment}, because validation has "
                "changed them. Later versions are kept beside the model."
            )
        return held.values

    @torch.no_grad()
    def _gather(self, fragment: FragmentId) -> Tensor | None:
        flat = torch.empty(self.manifest.fragments[fragment].num_values, dtype=torch.float32, device=HOST)
        pairs = self._pairs(fragment, flat)
        for parameter, values in pairs:
            values.copy_(parameter)
        return flat if pairs and parameters_digest(flat) == self._digests[fragment] else None

    def _pairs(self, fragment: FragmentId, flat: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter or stripe with its view of `flat`, or nothing if the model cannot hold the fragment."""
        own = named_tensors(self._model, self.manifest.names)
        pairs: list[tuple[Tensor, Tensor]] = []
        for piece in self.manifest.slices(fragment):
            name, shape = piece.tensor_name, piece.stripe.tensor.shape if piece.stripe else piece.shape
            one = own.get(name)
            if not isinstance(one, nn.Parameter) or (one.dtype, one.shape) != (torch.float32, shape):
                return []
            if any(own.get(alias) is not one for alias, owner in self.manifest.aliases.items() if owner == name):
                return []
            pairs.append((rows_of(piece, one), flat[piece.start : piece.stop].view(piece.shape)))
        return pairs


class ParameterFetcher:
    """Fetches versions with blocking calls. Use it only on the connection's thread."""

    def __init__(
        self,
        connection: Connection,
        record: RunRecord,
        *,
        address: str,
        timeout_seconds: float,
        clock: Clock | None = None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> None:
        """Set up the fetcher. `timeout_seconds` limits the time without progress, and `address` appears in errors.

        A running call raises UnreachableError once `should_stop` returns True.
        """
        self._connection = connection
        self._record = record
        self._manifest = Manifest.from_text(record.manifest)
        self._address = address
        self._timeout_seconds = timeout_seconds
        self._clock = clock or SystemClock()
        self._should_stop = should_stop

    def update(self, partial: GlobalParameters | None = None) -> GlobalParameters:
        """Fetch the newest version of every fragment, or bring `partial` up to date in place, by updates if shorter.

        Fragments that are finished stay so after an error.

        Raises:
            UnreachableError: On timeout.
            PayloadError: If the data does not match the broker's metadata.
            RefusedError: If the broker refuses this process.
        """
        parameters = partial or GlobalParameters(self._record)
        for fragment in range(len(self._manifest.fragments)):
            parameters.put(fragment, self.fragment(fragment, parameters.held(fragment)))
        return parameters

    def first(self, partial: GlobalParameters | None = None) -> GlobalParameters:
        """Fetch version 0, which is never pruned, or complete `partial` in place. Raises as `update` does."""
        parameters = partial or GlobalParameters(self._record)
        for fragment in range(len(self._manifest.fragments)):
            if parameters.held(fragment) is not None:
                continue
            reply = self._ask(AskHistory(fragment=fragment, first=0, num_max=1), History)
            if not reply.versions or reply.versions[0].version != 0:
                raise PayloadError(f"the broker at {self._address} has no version 0 of fragment {fragment}")
            info = reply.versions[0]
            parameters.put(fragment, FragmentValues(0, info.tokens_total, self._snapshot(info)))
        return parameters

    # -------------------------------------------------------------------------------------------------- one fragment

    def fragment(self, fragment: FragmentId, held: FragmentValues | None = None) -> FragmentValues:
        """Fetch the newest version of one fragment. Raises as `update` does."""
        fault: PayloadError | None = None
        begin = held
        for _ in range(FETCHES_MAX):
            ask = AskVersion(fragment=fragment, base_version=None if begin is None else begin.version)
            reply = self._ask(ask, VersionReply)
            try:
                if begin is not None and reply.head.version == begin.version:
                    return replace(begin, tokens_total=reply.head.tokens_total)
                values = self._follow(begin, reply)
                return FragmentValues(reply.head.version, reply.head.tokens_total, values)
            except PayloadError as error:
                # Alternate between updates and a snapshot: the broker may be unaware of this failure.
                fault, begin = error, held if begin is None else None
        assert fault is not None
        raise fault

    def _snapshot(self, info: VersionInfo) -> Tensor:
        if info.parameters is None:
            raise PayloadError(f"the broker keeps no parameters of fragment {info.fragment}, version {info.version}")
        return _checked(self._fetch(info.parameters, info.fragment), info)

    def _follow(self, begin: FragmentValues | None, reply: VersionReply) -> Tensor:
        """Add the updates v + 1 .. w to version v in order, in float32, exactly as the outer did."""
        head = reply.head
        if reply.snapshot is not None:
            first, values = reply.snapshot.version, self._snapshot(reply.snapshot)
        elif begin is not None:
            first, values = begin.version, begin.values
        else:
            raise PayloadError(f"the broker has no update chain to version {head.version} of fragment {head.fragment}")
        if first + len(reply.updates) != head.version:
            raise PayloadError(
                f"the update chain from version {first} of fragment {head.fragment} does not lead to {head.version}"
            )
        for update in reply.updates:
            values = values + self._fetch(update, head.fragment)
        return _checked(values, head) if reply.updates else values

    # --------------------------------------------------------------------------------------------------------- waiting

    def _ask[Reply: Message](self, message: Message, kind: type[Reply]) -> Reply:
        left = 0.0 if self._should_stop() else min(ASK_SECONDS, self._timeout_seconds)
        return ask(self._connection, message, kind, left, address=self._address)

    def _fetch(self, blob: BlobRef, fragment: FragmentId) -> Tensor:
        num_values = self._manifest.fragments[fragment].num_values
        self._connection.fetch(blob, bytes_max=payload_bytes_max(num_values))
        traffic = self._connection.client.traffic
        timer = StallTimer(self._timeout_seconds, self._clock.now, traffic.moved)
        for event in poll_events(self._connection, timer, self._should_stop, self._address):
            if isinstance(event, FetchFailed) and event.blob.digest == blob.digest:
                raise PayloadError(event.text)
            if isinstance(event, Fetched) and event.blob.digest == blob.digest:
                return decode(event.data, num_values=num_values)
        raise UnreachableError(
            f"The parameters of fragment {fragment} did not arrive from {self._address}: no progress for "
            f"{self._timeout_seconds:g} s. {traffic.advice}"
        )


def ask[Reply: Message](
    connection: Connection,
    message: Message,
    kind: type[Reply],
    timeout_seconds: float,
    *,
    address: str,
    should_stop: Callable[[], bool] = lambda: False,
) -> Reply:
    """Send a request and wait for a reply of type `kind`. A request that times out is not retried later.

    Raises:
        UnreachableError: On timeout, or once `should_stop` is true.
        PayloadError: If the reply has another type.
        RefusedError: If the broker refuses this process.
    """
    try:
        reply = connection.ask_and_wait(message, timeout_seconds, address=address, should_stop=should_stop)
    finally:
        connection.client.forget(lambda asked: asked is message)
    if isinstance(reply, kind):
        return reply
    raise PayloadError(f"the broker at {address} cannot answer {type(message).__name__}: {as_error(reply).text}")


def _checked(values: Tensor, info: VersionInfo) -> Tensor:
    """Return `values`. Raises PayloadError if they do not match the version's digest."""
    if parameters_digest(values) != info.parameters_digest:
        raise PayloadError(
            f"The parameters of fragment {info.fragment}, version {info.version}, do not match the outer's digest. "
            "They were damaged in the store, or this build of torch adds differently."
        )
    return values


def payload_bytes_max(num_values: int) -> int:
    """Return a fragment's largest valid payload in bytes, over all codecs, since a run may change codecs."""
    return max(bound_bytes(name, num_values) for name in CODEC_NAMES)


def parameters_digest(values: Tensor) -> str:
    """Hash the little-endian bytes of float32 (values,), on any device."""
    return vector_digest(values.detach().cpu().numpy())
