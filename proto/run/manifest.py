"""The tensor manifest: a model's tensors, their roles and their assignment to fragments.

All processes of a run hold the same manifest and compare its digest before sending data. Tensors are sorted by name, so
offsets do not depend on registration order or on frozen parameters.

A fragment is sent as one flat vector of its tensors, concatenated in manifest order. The parameters form P fragments.
Merged buffers form one additional, last fragment.

A parameter that is listed in n fragments is striped: the i-th of them holds its rows i, i + n, i + 2n and so on. To the
codec and the outer, a stripe is a tensor of its own. Adjacent rows would not do: a range of a table may be used by one
worker only, whose deltas would then be clipped or rejected as outliers.
"""

import heapq
import json
import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import Any, Final, Literal, NamedTuple, Self, get_args

from isles.proto.errors import ManifestError, MessageError
from isles.proto.run.codec_names import CodecName
from isles.proto.run.ids import FRAGMENTS_MAX
from isles.proto.run.record import MANIFEST_CHARACTERS_MAX, SyncSettings
from isles.proto.runtime.digests import digest_of

Role = Literal[
    "parameter", "embedding", "frozen", "buffer_average", "buffer_maximum", "buffer_value", "buffer_bits", "buffer_skip"
]
"""How a tensor is synchronised.

A `parameter` is merged by the run's merge rule. An `embedding`, of which a step updates few rows, is always merged by
mean. A `frozen` tensor is identical on all learners and never sent. Buffers are merged by weighted mean
(`buffer_average`) or largest increase (`buffer_maximum`), or as each learner marks them (`buffer_value`,
`buffer_bits`), or stay local (`buffer_skip`).

Vectors hold a `buffer_bits` tensor as its bytes, in whole numbers of up to 16 bits. Float32 adds those exactly, so
infinity and 64-bit integers arrive unchanged.
"""

PARAMETER_ROLES: Final[frozenset[Role]] = frozenset({"parameter", "embedding"})
MARKED_ROLES: Final[frozenset[Role]] = frozenset({"buffer_value", "buffer_bits"})
BUFFER_ROLES: Final[frozenset[Role]] = MARKED_ROLES | {"buffer_average", "buffer_maximum"}
"""Roles of the buffers that are merged."""

FORMAT_VERSION: Final = 2
"""Format 1 had no embeddings, did not merge buffers, and did not compare frozen values."""

BUFFER_CODEC: Final[CodecName] = "fp32"
"""Buffers are lossless in both directions: they are small, and a variance must not be rounded below zero."""

VALUES_DIGEST_CHARACTERS: Final = 16
"""Hexadecimal digits in a frozen tensor's digest. 64 bits detect accidents, not attacks."""

TENSORS_MAX: Final = 50_000
"""Maximum number of tensors, and of aliases, so that the manifest fits in one message."""

NAME_CHARACTERS_MAX: Final = 256
"""Longest tensor name; module paths of real models stay under 150."""

DIMENSIONS_MAX: Final = 16
"""Maximum tensor rank, above what real models use."""

STACKED_SIZE_MIN: Final = 32
"""A tensor of three dimensions whose last is this long is a stack of matrices, such as experts, not a convolution.
Stored versions depend on it: never change it.
"""

VALUES_MAX: Final = 1 << 42
"""Maximum values per tensor and per model: above any existing model, and far below offset overflow."""

FLOAT_DTYPES: Final = frozenset({"float16", "bfloat16", "float32", "float64"})
"""Types that a parameter may have; it is synchronised in float32 whatever its type."""

INTEGER_DTYPES: Final = frozenset({"uint8", "int8", "int16", "int32", "int64"})
"""Types that a counter may have; it is merged in float32: exactly up to 2**24, to 7 digits beyond."""

DTYPES: Final = (
    FLOAT_DTYPES
    | INTEGER_DTYPES
    | {"bool", "complex32", "complex64", "complex128", "uint16", "uint32", "uint64"}
    | {"float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz", "float8_e8m0fnu"}
)
"""Types that a tensor of a manifest may have, named as torch does, without the prefix."""

NUM_WORDS: Final[Mapping[str, int]] = {
    **dict.fromkeys(("bool", "uint8", "int8", "float8_e4m3fn", "float8_e5m2"), 1),
    **dict.fromkeys(("int16", "uint16", "float16", "bfloat16"), 1),
    **dict.fromkeys(("int32", "uint32", "float32"), 2),
    **dict.fromkeys(("int64", "uint64", "float64", "complex64"), 4),
}
"""The types that `buffer_bits` may have, which are those of safetensors, and the words of one element."""

ROLE_DTYPES: Final[Mapping[Role, Collection[str]]] = {
    **dict.fromkeys(PARAMETER_ROLES | BUFFER_ROLES, FLOAT_DTYPES),
    "buffer_maximum": INTEGER_DTYPES,
    "buffer_bits": NUM_WORDS.keys(),
    "buffer_skip": DTYPES,
    "frozen": DTYPES,
}

NO_STRIPES: Final[Mapping[str, int]] = frozendict()

_DIGEST_PATTERN: Final = re.compile(rf"[0-9a-f]{{{VALUES_DIGEST_CHARACTERS}}}")
_ROLES: Final = frozenset(get_args(Role))


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Description of one model tensor. Raises ManifestError if a field is invalid."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    role: Role
    values_digest: str = ""
    """Digest of a frozen tensor's values, which all learners must share. Empty if unknown or not frozen."""

    def __post_init__(self) -> None:
        _check_name(self.name)
        if type(self.shape) is not tuple or not all(map(_is_size, self.shape)):
            raise ManifestError(f"tensor {self.name!r}: its shape must be a tuple of sizes, not {self.shape!r:.80}")
        if len(self.shape) > DIMENSIONS_MAX:
            raise ManifestError(f"tensor {self.name!r} has {len(self.shape)} dimensions, {DIMENSIONS_MAX} is the limit")
        if self.num_values > VALUES_MAX:
            raise ManifestError(f"tensor {self.name!r} has {self.num_values} values, {VALUES_MAX} is the limit")
        if self.dtype not in DTYPES:
            raise ManifestError(
                f"tensor {self.name!r} has type {self.dtype!r:.80}; expected one of {', '.join(sorted(DTYPES))}"
            )
        if self.role not in _ROLES:
            raise ManifestError(
                f"tensor {self.name!r} has role {self.role!r:.80}; expected one of {', '.join(sorted(_ROLES))}"
            )
        if self.dtype not in (mergeable := ROLE_DTYPES[self.role]):
            raise ManifestError(
                f"tensor {self.name!r} of type {self.dtype} cannot be merged as {self.role}, which requires one of "
                f"{', '.join(sorted(mergeable))}; freeze it or keep it as a buffer that is skipped"
            )
        if type(self.values_digest) is not str or not (
            not self.values_digest or (self.role == "frozen" and _DIGEST_PATTERN.fullmatch(self.values_digest))
        ):
            raise ManifestError(
                f"tensor {self.name!r} has the digest {self.values_digest!r:.80}: a frozen tensor may have "
                f"{VALUES_DIGEST_CHARACTERS} lower-case hexadecimal digits, any other tensor none"
            )

    @property
    def num_values(self) -> int:
        """Product of the shape; 1 for a scalar, 0 for an empty tensor."""
        return math.prod(self.shape)

    @property
    def vector_shape(self) -> tuple[int, ...]:
        """The shape of the tensor's part of a fragment's vector."""
        return (*self.shape, NUM_WORDS[self.dtype]) if self.role == "buffer_bits" else self.shape

    @property
    def is_synchronised(self) -> bool:
        """Whether the tensor belongs in a parameter fragment: it is trainable and not empty."""
        return self.role in PARAMETER_ROLES and self.num_values > 0

    @property
    def is_merged_buffer(self) -> bool:
        """Whether the tensor belongs in the buffer fragment."""
        return self.role in BUFFER_ROLES and self.num_values > 0


class Codecs(NamedTuple):
    """The uplink and downlink codecs of a fragment."""

    up: CodecName
    """Codec for contributions."""
    down: CodecName
    """Codec for updates."""


def codecs_of(part: Fragment | TensorSlice, sync: SyncSettings) -> Codecs:
    """Return the codecs for a fragment, or one of its tensors, under the run's settings."""
    return Codecs(BUFFER_CODEC, BUFFER_CODEC) if part.is_buffers else Codecs(sync.codec_up, sync.codec_down)


@dataclass(frozen=True, slots=True)
class Fragment:
    """Tensors that are synchronised together, in manifest order, and the length of their flat vector."""

    fragment_id: int
    tensor_names: tuple[str, ...]
    num_values: int
    is_buffers: bool = False
    """Whether the fragment holds merged buffers instead of parameters."""


class Stripe(NamedTuple):
    """The rows `first`, `first + step` and so on of a tensor."""

    tensor: TensorSpec
    first: int
    step: int

    @property
    def rows(self) -> slice:
        return slice(self.first, None, self.step)

    def num_rows_before(self, row: int) -> int:
        """Return how many of its rows lie before this row of the tensor."""
        return len(range(self.first, row, self.step))


@dataclass(frozen=True, slots=True)
class TensorSlice:
    """Position of a tensor, or of a stripe, in its fragment's flat vector: `start:stop`, viewed as `shape`."""

    name: str
    """That of the tensor. A stripe's also has its rows, as in `table[1::8]`."""
    start: int
    stop: int
    shape: tuple[int, ...]
    role: Role = "parameter"
    stripe: Stripe | None = None

    @property
    def tensor_name(self) -> str:
        """The name under which the model has these values."""
        return self.name if self.stripe is None else self.stripe.tensor.name

    @property
    def is_buffers(self) -> bool:
        """Whether the tensor belongs in the buffer fragment."""
        return self.role in BUFFER_ROLES

    @property
    def num_columns(self) -> int:
        """The width of the tensor's matrix, or of each in a stack. A vector is one column."""
        is_stack = len(self.shape) == 3 and self.shape[-1] >= STACKED_SIZE_MIN
        return self.shape[-1] if is_stack else math.prod(self.shape[1:])


@dataclass(frozen=True)
class Manifest:
    """A model's tensors and their assignment to fragments.

    Args:
        tensors: All tensors, sorted by name. Tied tensors appear once.
        fragments: All fragments in ID order. Each parameter is in one or more, and merged buffers in the last.
        aliases: Maps each additional name of a tied tensor to its name in `tensors`.

    Raises:
        ManifestError: If the arguments are inconsistent or exceed a limit.
    """

    tensors: tuple[TensorSpec, ...]
    fragments: tuple[Fragment, ...]
    aliases: Mapping[str, str] = field(hash=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "aliases", frozendict(sorted(self.aliases.items())))
        _check_tensors(self.tensors)
        _check_aliases(self.aliases, {spec.name for spec in self.tensors})
        _check_fragments(self.fragments, self.tensors)
        if len(self.to_text()) > MANIFEST_CHARACTERS_MAX:
            raise ManifestError(f"the manifest takes more than {MANIFEST_CHARACTERS_MAX} characters; shorten its names")

    @classmethod
    def build(
        cls,
        specs: Iterable[TensorSpec],
        aliases: Mapping[str, str],
        num_fragments: int,
        num_stripes: Mapping[str, int] = NO_STRIPES,
    ) -> Self:
        """Split the parameters deterministically into `num_fragments` fragments of similar size.

        Merged buffers form one additional fragment. The largest remaining tensor goes to the smallest fragment
        (Graham's longest-processing-time rule), so a tensor of at least the average fragment size, often an embedding,
        gets a fragment to itself. A tensor that is named in `num_stripes` goes to that many of the smallest fragments.
        Raises ManifestError if the model cannot be split.
        """
        tensors = tuple(sorted(specs, key=lambda spec: spec.name))
        synchronised = [spec for spec in tensors if spec.is_synchronised]
        if not synchronised:
            raise ManifestError("the model has no trainable parameters; unfreeze at least one non-empty parameter")
        counts = {spec.name: num_stripes.get(spec.name, 1) for spec in synchronised}
        least, most = max(counts.values()), min(sum(counts.values()), FRAGMENTS_MAX)
        if not least <= num_fragments <= most:
            raise ManifestError(
                f"{len(synchronised)} trainable tensors cannot be split into {num_fragments} fragments; set the number "
                f"of fragments to {least}..{most}"
            )
        sizes = {spec.name: spec.num_values // counts[spec.name] for spec in synchronised}
        emptiest = [(0, fragment_id) for fragment_id in range(num_fragments)]
        fragments_of = {spec.name: [num_fragments] for spec in tensors if spec.is_merged_buffer}
        for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
            chosen = [heapq.heappop(emptiest) for _ in range(counts[name])]
            fragments_of[name] = sorted(fragment_id for _, fragment_id in chosen)
            for num_values, fragment_id in chosen:
                heapq.heappush(emptiest, (num_values + sizes[name], fragment_id))
        return cls(tensors, _fragments(tensors, fragments_of), aliases)

    @cached_property
    def digest(self) -> str:
        """Digest of the canonical text."""
        return digest_of(self.to_text().encode())

    @property
    def num_values(self) -> int:
        """Number of trainable values in all parameter fragments."""
        return sum(fragment.num_values for fragment in self.fragments if not fragment.is_buffers)

    @property
    def names(self) -> frozenset[str]:
        """All tensor names, including aliases."""
        return frozenset((*self._by_name, *self.aliases))

    @property
    def roles(self) -> dict[str, Role]:
        """Each tensor's role, by the name of its owner."""
        return {spec.name: spec.role for spec in self.tensors}

    @property
    def num_parameter_fragments(self) -> int:
        """Number of parameter fragments, P. The buffer fragment, if any, has ID P."""
        return sum(not fragment.is_buffers for fragment in self.fragments)

    def slices(self, fragment_id: int) -> tuple[TensorSlice, ...]:
        """Return the positions of a fragment's tensors, in order. Raises ManifestError for an unknown ID."""
        if not 0 <= fragment_id < len(self.fragments):
            raise ManifestError(f"there is no fragment {fragment_id}, the manifest has 0..{len(self.fragments) - 1}")
        slices, start = [], 0
        for name in self.fragments[fragment_id].tensor_names:
            holders = self._fragments_of[name]
            slices.append(_slice(self._by_name[name], holders.index(fragment_id), len(holders), start))
            start = slices[-1].stop
        return tuple(slices)

    def mismatch(self, specs: Iterable[TensorSpec], aliases: Mapping[str, str]) -> str | None:
        """Describe how a local model's tensors differ from these, or return None if it can adopt this partition."""
        return Manifest.build(specs, aliases, 1).difference(Manifest.build(self.tensors, self.aliases, 1))

    def difference(self, other: Manifest) -> str | None:
        """Describe the first difference from `other`, in tensor name order. Return None if they are equal."""
        for name in sorted(self._by_name.keys() | other._by_name.keys()):
            ours, theirs = self._by_name.get(name), other._by_name.get(name)
            if ours is None or theirs is None:
                only = other._by_name[name] if ours is None else self._by_name[name]
                return f"tensor {name!r} ({only.role}) is only in the {'other' if ours is None else 'local'} model"
            for what in ("shape", "dtype", "role"):
                own_value, other_value = getattr(ours, what), getattr(theirs, what)
                if own_value != other_value:
                    return f"tensor {name!r} has {what} {own_value} in the local model and {other_value} in the other"
            if ours.values_digest != theirs.values_digest:
                return (
                    f"the frozen tensor {name!r} has different values in the two models. Frozen tensors are never "
                    "sent: load the same values on every worker, or register a computed table as a buffer. If the "
                    "script computes weights, as PiSSA does, save the prepared model once and copy it"
                )
        for name in sorted(self.aliases.keys() | other.aliases.keys()):
            if self.aliases.get(name) != other.aliases.get(name):
                own_owner, other_owner = self.aliases.get(name), other.aliases.get(name)
                return (
                    f"tensor {name!r} is tied to {own_owner!r} in the local model and to {other_owner!r} in the other"
                )
        if self.num_parameter_fragments != other.num_parameter_fragments:
            own, others = self.num_parameter_fragments, other.num_parameter_fragments
            return f"the local model has {own} fragments, the other {others}"
        for name in self._fragments_of:
            if (here := self._placement(name)) != (there := other._placement(name)):
                return f"tensor {name!r} is in fragment {here} here and {there} in the other"
        return None

    def to_dict(self) -> dict[str, Any]:
        """Return data for msgpack or JSON. Tensor rows are name, shape, dtype, role, `_placement` and digest."""
        return {
            "format": FORMAT_VERSION,
            "num_fragments": self.num_parameter_fragments,
            "tensors": [[*_row(spec), self._placement(spec.name), spec.values_digest] for spec in self.tensors],
            "aliases": dict(self.aliases),
        }

    def to_text(self) -> str:
        """Return the canonical text: `to_dict` as compact ASCII JSON. Equal manifests give equal text."""
        return self._text

    @classmethod
    def from_dict(cls, data: object) -> Self:
        """Parse a peer's `to_dict` output. Raises MessageError if it is invalid."""
        try:
            return cls(*_parse(data))
        except ManifestError as error:
            raise MessageError(f"a peer's manifest is invalid: {error}") from error

    @classmethod
    def from_text(cls, text: str) -> Self:
        """Parse a peer's canonical text. Raises MessageError if it is invalid."""
        if len(text) > MANIFEST_CHARACTERS_MAX:
            raise MessageError(f"a peer's manifest has {len(text)} characters, {MANIFEST_CHARACTERS_MAX} is the limit")
        try:
            data = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise MessageError(f"a peer's manifest is not JSON ({error})") from error
        manifest = cls.from_dict(data)
        if manifest.to_text() != text:
            raise MessageError("a peer's manifest is not in canonical form, so its digest cannot be compared")
        return manifest

    @cached_property
    def _text(self) -> str:
        return json.dumps(self.to_dict(), ensure_ascii=True, separators=(",", ":"), sort_keys=True)

    @cached_property
    def _by_name(self) -> dict[str, TensorSpec]:
        return {spec.name: spec for spec in self.tensors}

    @cached_property
    def _fragments_of(self) -> dict[str, list[int]]:
        return _holders(self.fragments)

    def _placement(self, name: str) -> int | list[int] | None:
        """Return a tensor's fragment, the fragments of its stripes, or None if it is not sent."""
        holders = self._fragments_of.get(name, [])
        return list(holders) if len(holders) > 1 else next(iter(holders), None)


def _row(spec: TensorSpec) -> list[Any]:
    return [spec.name, list(spec.shape), spec.dtype, spec.role]


def _slice(spec: TensorSpec, number: int, num_stripes: int, start: int = 0) -> TensorSlice:
    """Return a tensor's stripe of this number. An only stripe is the tensor itself."""
    if num_stripes == 1:
        return TensorSlice(spec.name, start, start + math.prod(spec.vector_shape), spec.vector_shape, spec.role)
    _check_stripes(spec, num_stripes)
    stripe = Stripe(spec, number, num_stripes)
    name, shape = f"{spec.name}[{number}::{num_stripes}]", (stripe.num_rows_before(spec.shape[0]), *spec.shape[1:])
    return TensorSlice(name, start, start + math.prod(shape), shape, spec.role, stripe)


def _fragments(tensors: tuple[TensorSpec, ...], fragments_of: Mapping[str, Sequence[int]]) -> tuple[Fragment, ...]:
    """Group `tensors` into fragments, preserving their order. Fragment IDs must start at 0."""
    members: list[list[TensorSlice]] = [[] for _ in range(max(map(max, fragments_of.values()), default=-1) + 1)]
    for spec in tensors:
        holders = fragments_of.get(spec.name, ())
        for number, fragment_id in enumerate(holders):
            members[fragment_id].append(_slice(spec, number, len(holders)))
    return tuple(
        Fragment(
            fragment_id,
            tuple(one.tensor_name for one in slices),
            sum(math.prod(one.shape) for one in slices),
            any(one.is_buffers for one in slices),
        )
        for fragment_id, slices in enumerate(members)
    )


def _holders(fragments: Iterable[Fragment]) -> dict[str, list[int]]:
    """Return tensor name -> the fragments that list it."""
    holders: dict[str, list[int]] = {}
    for fragment in fragments:
        for name in fragment.tensor_names:
            holders.setdefault(name, []).append(fragment.fragment_id)
    return holders


def _is_size(size: object) -> bool:
    return type(size) is int and 0 <= size <= VALUES_MAX


def _check_name(name: object) -> None:
    if type(name) is not str or not name or len(name) > NAME_CHARACTERS_MAX or not name.isprintable():
        raise ManifestError(f"a tensor's name must be 1..{NAME_CHARACTERS_MAX} printable characters, not {name!r:.80}")


def _check_tensors(tensors: tuple[TensorSpec, ...]) -> None:
    if len(tensors) > TENSORS_MAX:
        raise ManifestError(f"the model has {len(tensors)} tensors, {TENSORS_MAX} is the limit")
    for before, after in pairwise(tensors):
        if before.name == after.name:
            raise ManifestError(f"tensor {after.name!r} is listed twice")
        if before.name > after.name:
            raise ManifestError(f"tensor {after.name!r} is listed after {before.name!r}; tensors are sorted by name")
    if sum(spec.num_values for spec in tensors) > VALUES_MAX:
        raise ManifestError(f"the model has more than {VALUES_MAX} values")


def _check_aliases(aliases: Mapping[str, str], names: set[str]) -> None:
    if len(aliases) > TENSORS_MAX:
        raise ManifestError(f"the model has {len(aliases)} aliases, {TENSORS_MAX} is the limit")
    for alias, owner in aliases.items():
        _check_name(alias)
        if alias in names:
            raise ManifestError(f"{alias!r} is both a tensor and an alias of {owner!r}; list tied tensors only once")
        if owner not in names:
            raise ManifestError(f"alias {alias!r} is tied to {owner!r}, which is not a tensor of the model")


def _check_fragments(fragments: tuple[Fragment, ...], tensors: tuple[TensorSpec, ...]) -> None:
    if not 1 <= len(fragments) <= FRAGMENTS_MAX:
        raise ManifestError(f"the manifest has {len(fragments)} fragments, 1..{FRAGMENTS_MAX} are possible")
    for fragment in fragments:
        if not fragment.tensor_names:
            raise ManifestError(f"fragment {fragment.fragment_id} is empty")
        if len(set(fragment.tensor_names)) < len(fragment.tensor_names):
            raise ManifestError(f"a tensor is assigned twice to fragment {fragment.fragment_id}")
    fragments_of = _holders(fragments)
    for spec in tensors:
        _check_stripes(spec, len(fragments_of.get(spec.name, ())))
    _check_coverage(fragments, tensors, fragments_of)
    if [fragment.fragment_id for fragment in fragments] != list(range(len(fragments))):
        raise ManifestError("fragments are not numbered consecutively from 0")
    if fragments != _fragments(tensors, fragments_of):
        raise ManifestError("a fragment's tensors are out of the manifest's order, or its number of values is wrong")


def _check_stripes(spec: TensorSpec, count: int) -> None:
    if count > 1 and not (spec.is_synchronised and spec.shape and count <= spec.shape[0]):
        raise ManifestError(f"tensor {spec.name!r} is assigned twice or more, but is no parameter of {count} rows")


def _check_coverage(
    fragments: tuple[Fragment, ...], tensors: tuple[TensorSpec, ...], fragments_of: Mapping[str, Sequence[int]]
) -> None:
    """Check that the fragments hold exactly the parameters and merged buffers, with the buffers alone in the last."""
    buffers = {spec.name for spec in tensors if spec.is_merged_buffer}
    carried = {spec.name for spec in tensors if spec.is_synchronised} | buffers
    for name in sorted(carried ^ fragments_of.keys()):
        what = "is in no fragment" if name in carried else "is in a fragment but is not a non-empty parameter"
        raise ManifestError(f"tensor {name!r} {what}")
    for name, fragment_id in sorted((name, one) for name, holders in fragments_of.items() for one in holders):
        if (name in buffers) != (bool(buffers) and fragment_id == fragments[-1].fragment_id):
            raise ManifestError(
                f"tensor {name!r} is in fragment {fragment_id}, but the last fragment must hold exactly the merged "
                "buffers"
            )
    if len(fragments) == bool(buffers):
        raise ManifestError("no fragment has parameters")


def _parse(data: object) -> tuple[tuple[TensorSpec, ...], tuple[Fragment, ...], dict[str, str]]:
    if type(data) is not dict or data.keys() != {"format", "num_fragments", "tensors", "aliases"}:
        raise ManifestError("it is not a table of format, num_fragments, tensors and aliases")
    if data["format"] != FORMAT_VERSION or type(data["format"]) is not int:
        raise ManifestError(
            f"its format is {data['format']!r:.80}, only {FORMAT_VERSION} is known: another release of isles made it"
        )
    rows, aliases = data["tensors"], data["aliases"]
    if type(rows) is not list or len(rows) > TENSORS_MAX:
        raise ManifestError(f"its tensors are not a list of at most {TENSORS_MAX} rows")
    if type(aliases) is not dict or any(type(text) is not str for pair in aliases.items() for text in pair):
        raise ManifestError("its aliases are not a table of names")
    tensors, fragments_of = [], {}
    for row in rows:
        if type(row) not in (list, tuple) or len(row) != 6 or type(row[1]) not in (list, tuple):
            raise ManifestError("a tensor is not a row of name, shape, type, role, fragment and digest")
        name, shape, dtype, role, placement, digest = row
        if type(dtype) is not str or type(role) is not str:
            raise ManifestError(f"the type or the role of tensor {name!r:.80} is not a string")
        tensors.append(TensorSpec(name, tuple(shape), dtype, role, digest))  # type: ignore[arg-type]  # checked by TensorSpec
        if placement is not None:
            fragments_of[name] = _parse_placement(name, placement)
    fragments = _fragments(tuple(tensors), fragments_of)
    count = sum(not fragment.is_buffers for fragment in fragments)
    if data["num_fragments"] != count or type(data["num_fragments"]) is not int:
        raise ManifestError(f"it has {count} fragments of parameters, but states {data['num_fragments']!r:.80}")
    return tuple(tensors), fragments, aliases


def _parse_placement(name: str, placement: Any) -> list[int]:
    holders = list(placement) if type(placement) in (list, tuple) and len(placement) > 1 else [placement]
    if not all(type(one) is int and 0 <= one < FRAGMENTS_MAX for one in holders) or holders != sorted(set(holders)):
        raise ManifestError(f"tensor {name!r:.80} has invalid fragment {placement!r:.80}")
    return holders


NAMES_MAX: Final = 3
"""Maximum buffer names logged per role."""

BUFFERS: Final[Mapping[str, Role]] = {
    "averaged": "buffer_average",
    "maximum": "buffer_maximum",
    "by_behaviour": "buffer_value",
    "copied": "buffer_bits",
    "skipped": "buffer_skip",
}
"""Buffer roles by log field name."""


def summarize_roles(manifest: Manifest) -> dict[str, Any]:
    """Return the fields of the `model.described` log event: counts by role and the first buffer names."""
    names: dict[Role, list[str]] = {}
    for spec in manifest.tensors:
        names.setdefault(spec.role, []).append(spec.name)
    fields: dict[str, Any] = {
        "num_parameters": manifest.num_values,
        "num_frozen": len(names.get("frozen", ())),
        "num_tied": len(manifest.aliases),
    }
    for what, role in BUFFERS.items():
        found = names.get(role, [])
        fields[f"num_{what}"] = len(found)
        if found:
            fields[what] = ", ".join(found[:NAMES_MAX]) + (", ..." if len(found) > NAMES_MAX else "")
    return fields
