"""Corrupted files and stored entries are either read or rejected with a one-line error."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgpack
import pytest
import torch
from pydantic import ValidationError
from safetensors.torch import load_file, save

from isles.brokers.store.index import DamagedEntryError
from isles.brokers.store.sql.encoding import decode, decode_version, encode, encode_version
from isles.ops.chaos.plan_file import read_file as read_plan_file
from isles.proto.auth.key_files import (
    ALLOW_LIST_FILE,
    read_allow_list,
    read_client_key,
    write_allow_list,
    write_client_key,
)
from isles.proto.auth.keys import AllowedKey, AllowList, ClientKey
from isles.proto.config.loader import Override, resolve
from isles.proto.config.settings import CustomTaskSettings
from isles.proto.errors import MessageError, UsageError
from isles.proto.messages import Contribution, Message, Offer, VersionInfo, VersionReply
from isles.proto.observability.logs import ListLogger
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord, SyncSettings
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.checkpoint import INDEX_NAME, Checkpoint, read_checkpoint, write_checkpoint
from isles.workers.learner.sync.fragment_state import FragmentSyncState, OpenContribution

if TYPE_CHECKING:
    from tests.fuzz.conftest import Mutator

MakeMutator = Callable[[int], "Mutator"]
Check = Callable[[Exception], None]

EXAMPLES = 60
"""Mutations per file in the default test run."""
SOAK_EXAMPLES = 5000
MODELS = {"sync": SyncSettings}
PUBLIC = "0" * 40
"""The all-zero key in Z85."""

TOML_BOMBS = [
    b"x = " + b"[" * 50_000,
    b"x = " + b"{a=" * 20_000,
    b"[sync]\ninterval_steps = " + b"9" * 5000,
    b"[sync]\ninterval_steps = 0x" + b"f" * 9000,
    b"[sync]\nsync_requests = 0x" + b"f" * 9000,
    b"[sync]\noverlap_steps = 0x" + b"f" * 9000,
    b"[[fault]]\nat = 1\nkind = 0x" + b"f" * 9000,
    b"[[fault]]\nat = 0x" + b"f" * 9000,
    b"made_unix = 0x" + b"f" * 9000,
    b"[sync]\ngrace_max_seconds = 1e999",
    b"a" + b".a" * 1500 + b" = 1",
    b"[" + b"a." * 1500 + b"a]",
    b"[sync]\ninterval_steps = 1979-13-45",
    b"\xef\xbb\xbf[sync]\n",
    b"\xff\xfe[\0s\0",
    b"\0",
    b"",
    b"#" * (2 << 20),
]
"""Huge numbers, deep nesting, an invalid date and invalid text."""


def error_text(read: Callable[[], object], check_error_text: Check, kinds: type[Exception] = UsageError) -> str:
    """Return the error message of `read`, or "" if it succeeds. Errors of other types propagate."""
    try:
        read()
    except kinds as error:
        check_error_text(error)
        return str(error)
    return ""


# --------------------------------------------------------------------------------------------------------------- TOML


def settings_text() -> bytes:
    return b"""[sync]
preset = "decoupled"
interval_steps = 24
sync_requests = true
codec_up = "int4"
overlap_steps = 4.0
blend_alpha = 0.5
"""


def plan_text() -> bytes:
    return b"""seed = 4
[[fault]]
at = 3.5
kind = "freeze"
process = "us-0"
seconds = 4
[[fault]]
at = 9
kind = "cut"
region = "eu"
"""


def key_text(folder: Path) -> bytes:
    write_client_key(
        folder / "a.key", ClientKey(name="a", role="worker", public=PUBLIC, secret=PUBLIC, broker=(PUBLIC,))
    )
    return (folder / "a.key").read_bytes()


def allow_text(folder: Path) -> bytes:
    write_allow_list(folder, AllowList(keys=(AllowedKey(name="a", role="worker", public=PUBLIC),)))
    return (folder / ALLOW_LIST_FILE).read_bytes()


TOML: dict[str, tuple[Callable[[Path], bytes], str, Callable[[Path], object]]] = {
    "settings": (lambda _: settings_text(), "s.toml", lambda path: resolve(MODELS, file=path)),
    "plan": (lambda _: plan_text(), "plan.toml", read_plan_file),
    "key": (key_text, "a.key", read_client_key),
    "allow-list": (allow_text, ALLOW_LIST_FILE, lambda path: read_allow_list(path.parent)),
}
"""Kind -> builder of valid content, file name and reader."""


def put(path: Path, data: bytes) -> Path:
    path.write_bytes(data)
    path.chmod(0o600)
    return path


def mutate_lines(mutator: Mutator, text: bytes) -> bytes:
    """Replace the value on one line, or mutate the bytes."""
    if mutator.rng.random() < 0.5:
        return mutator.mutate_bytes(text)
    values = [
        b"true", b"-1", b"nan", b"inf", b"1e400", b"[]", b"[1, [2]]", b"{a = {}}", b'""', b'"../../x"', b"9" * 30,
        b'"\\u0000"', b"1979-05-27", b"'''x\n\ny'''", b'"' + b"x" * 3000 + b'"', b"0xfffffffffffffffffff",
    ]  # fmt: skip
    lines = text.splitlines()
    position = mutator.rng.randrange(len(lines))
    name = lines[position].split(b"=")[0]
    lines[position] = name + b"= " + mutator.rng.choice(values)
    return b"\n".join(lines) + b"\n"


@pytest.mark.parametrize("kind", TOML)
def test_valid_file_is_read(kind: str, tmp_path: Path, check_error_text: Check) -> None:
    make, name, read = TOML[kind]
    path = put(tmp_path / name, make(tmp_path))
    assert error_text(lambda: read(path), check_error_text) == ""


@pytest.mark.parametrize("kind", TOML)
def test_mutated_file_is_read_or_rejected(
    kind: str, tmp_path: Path, make_mutator: MakeMutator, check_error_text: Check
) -> None:
    make, name, read = TOML[kind]
    text, mutator = make(tmp_path), make_mutator(5)
    refused = 0
    for _ in range(EXAMPLES):
        path = put(tmp_path / name, mutate_lines(mutator, text))
        message = error_text(lambda path=path: read(path), check_error_text)  # type: ignore[misc]
        assert not message or PUBLIC not in message, "errors must not contain a key"
        refused += bool(message)
    assert refused > EXAMPLES // 4


@pytest.mark.parametrize("bomb", range(len(TOML_BOMBS)))
@pytest.mark.parametrize("kind", TOML)
def test_toml_bomb_is_handled(kind: str, bomb: int, tmp_path: Path, check_error_text: Check) -> None:
    path = put(tmp_path / TOML[kind][1], TOML_BOMBS[bomb])
    error_text(lambda: TOML[kind][2](path), check_error_text)


@pytest.mark.parametrize("text", ["9" * 5000, "0x" + "f" * 9000, "[" * 50_000, "{a=" * 9000, "nan", "\0", "\ud800"])
def test_bomb_in_flag_or_variable_is_handled(text: str, check_error_text: Check) -> None:
    for models, key in ((MODELS, "sync.interval_steps"), ({"task": CustomTaskSettings}, "task.x")):
        overrides = [Override(key, text, "--x")]
        error_text(lambda models=models, overrides=overrides: resolve(models, flags=overrides), check_error_text)  # type: ignore[misc]


# ------------------------------------------------------------------------------------------- manifests and run records


def test_mutated_manifest_round_trips_or_is_rejected(
    run_record: RunRecord, make_mutator: MakeMutator, check_error_text: Check
) -> None:
    mutator, good = make_mutator(6), run_record.manifest
    tree = json.loads(good)
    for _ in range(EXAMPLES * 2):
        mutated = json.dumps(to_json_value(mutator.mutate_tree(tree)), separators=(",", ":"), sort_keys=True)
        if mutator.rng.random() < 0.3:
            mutated = mutator.mutate_bytes(good.encode()).decode(errors="replace")
        try:
            manifest = Manifest.from_text(mutated)
        except MessageError as error:
            check_error_text(error)
        else:
            assert manifest.to_text() == mutated


@pytest.mark.parametrize("text", ["[" * 100_000, "9" * 5000, '{"format":1e999}', "\ud800", "null", ""])
def test_manifest_bomb_is_rejected(text: str, check_error_text: Check) -> None:
    assert error_text(lambda: Manifest.from_text(text), check_error_text, MessageError)


def to_json_value(tree: Any) -> Any:
    """Convert a tree to values that JSON can represent."""
    if isinstance(tree, dict):
        return {str(key): to_json_value(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return [to_json_value(value) for value in tree]
    return tree if isinstance(tree, str | int | float | None) else repr(tree)


def test_mutated_run_record_round_trips_or_is_rejected(run_record: RunRecord, make_mutator: MakeMutator) -> None:
    mutator, tree = make_mutator(7), json.loads(run_record.model_dump_json())
    for _ in range(EXAMPLES):
        try:
            record = RunRecord.model_validate_json(json.dumps(to_json_value(mutator.mutate_tree(tree))))
        except ValidationError:
            continue
        assert RunRecord.model_validate_json(record.model_dump_json()) == record
        record.first_difference(
            {"sync.interval_steps": 3, "x": None, "": 1, "sync": 2, "task_settings.task": float("nan")}
        )


# -------------------------------------------------------------------------------------------------------- index entries


def test_mutated_index_entry_is_read_or_reported(
    sample_messages: tuple[Message, ...], make_mutator: MakeMutator, check_error_text: Check
) -> None:
    mutator = make_mutator(8)
    [offer] = [message for message in sample_messages if isinstance(message, Offer)]
    [reply] = [message for message in sample_messages if type(message) is VersionReply]
    contribution, info = encode(offer.contribution), encode_version(reply.head)
    for _ in range(EXAMPLES):
        row = mutate_packed(mutator, contribution)
        error_text(lambda row=row: decode(Contribution, row, "a row"), check_error_text, DamagedEntryError)  # type: ignore[misc]
        first, second = mutate_packed(mutator, info[0]), mutate_packed(mutator, info[1])
        for parts in ((first, info[1]), (info[0], second)):
            read = lambda parts=parts: decode_version(parts[0], 0, 2, parts[1])  # noqa: E731
            if not error_text(read, check_error_text, DamagedEntryError):
                assert isinstance(read(), VersionInfo)


def mutate_packed(mutator: Mutator, data: bytes) -> bytes:
    if mutator.rng.random() < 0.4:
        return mutator.mutate_bytes(data)
    tree = mutator.mutate_tree(msgpack.unpackb(data, use_list=False, strict_map_key=False))
    try:
        packed: bytes = msgpack.packb(tree)
    except TypeError, ValueError:
        return mutator.mutate_bytes(data)
    return packed


# --------------------------------------------------------------------------------------------------------- checkpoints

OPEN = ContributionId("us-0", 0, "ab" * 8, 3)


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    """The folder of a valid checkpoint."""
    states = (FragmentSyncState(0, base=4, open=OpenContribution(OPEN, 20, 2, 1.5)), FragmentSyncState(1, base=5))
    saved = Checkpoint(
        learner="us-0", run="toy", manifest_digest="d" * 64, incarnation="ab" * 8, num_steps=12, tokens=480,
        cursor={3: 17}, books=states, thetas={0: torch.ones(2), 1: torch.zeros(3)},
        anchors={0: torch.ones(2)}, residuals={}, payloads={OPEN: b"payload"},
        lives={"s": torch.ones(1, dtype=torch.bfloat16)}, lags={"s": torch.zeros(1)}, buffers={"n": torch.tensor(7)},
        optimizer_name="AdamW",
        optimizer_state={"state": {0: {"step": torch.tensor(3.0)}}, "param_groups": [{"betas": (0.9, 0.99)}]},
    )  # fmt: skip
    write_checkpoint(tmp_path, saved)
    return tmp_path


def read(folder: Path, check_error_text: Check) -> Checkpoint | None:
    log = ListLogger()
    try:
        found = read_checkpoint(folder, learner="us-0", run="toy", manifest_digest="d" * 64, log=log)
    except UsageError as error:
        check_error_text(error)
        return None
    for _, _, fields in log.records:
        check_error_text(Exception(fields["text"]))
    assert (found is None) == (len(log.records) == 1)
    return found


def put_index(folder: Path, text: bytes) -> None:
    """Write the index with a matching digest, so that the parser sees the mutation."""
    (folder / INDEX_NAME).write_bytes(digest_of(text).encode() + b"\n" + text + b"\n")


def test_mutated_checkpoint_index_is_read_or_reported(
    checkpoint: Path, make_mutator: MakeMutator, check_error_text: Check
) -> None:
    mutator = make_mutator(9)
    good = (checkpoint / INDEX_NAME).read_bytes().split(b"\n")[1]
    tree = json.loads(good)
    assert read(checkpoint, check_error_text) is not None
    for number in range(EXAMPLES):
        if number % 4 == 0:
            put_index(checkpoint, mutator.mutate_bytes(good))
        elif number % 4 == 1:
            state = to_json_value(mutator.mutate_tree(tree["optimizer_state"]))
            put_index(checkpoint, json.dumps({**tree, "optimizer_state": state}).encode())
        else:
            put_index(checkpoint, json.dumps(to_json_value(mutator.mutate_tree(tree))).encode())
        read(checkpoint, check_error_text)


@pytest.mark.parametrize(
    "state",
    [
        {}, {"a": 1, "b": 2}, {"dict": 5}, {"dict": [5]}, {"dict": [[1, 2, 3]]}, {"dict": [[[], 1]]}, {"list": None},
        {"tensor": []}, {"tensor": {"x": 1}}, {"tensor": "../x"}, {"other": [1]}, 5, [1],
    ],
)  # fmt: skip
def test_malformed_optimizer_state_is_reported(checkpoint: Path, state: Any, check_error_text: Check) -> None:
    tree = json.loads((checkpoint / INDEX_NAME).read_bytes().split(b"\n")[1])
    put_index(checkpoint, json.dumps({**tree, "optimizer_state": state}).encode())
    assert read(checkpoint, check_error_text) is None


def put_tensors(folder: Path, data: bytes) -> None:
    tree = json.loads((folder / INDEX_NAME).read_bytes().split(b"\n")[1])
    (folder / tree["tensors_file"]).write_bytes(data)
    put_index(folder, json.dumps({**tree, "tensors_digest": digest_of(data)}).encode())


def test_mutated_checkpoint_tensors_are_read_or_reported(
    checkpoint: Path, make_mutator: MakeMutator, check_error_text: Check
) -> None:
    [path] = checkpoint.glob("*.safetensors")
    good, mutator = path.read_bytes(), make_mutator(10)
    for _ in range(EXAMPLES):
        put_tensors(checkpoint, mutator.mutate_bytes(good))
        read(checkpoint, check_error_text)


@pytest.mark.parametrize(
    "change",
    [{"theta.x": torch.ones(1)}, {"payload.0": torch.ones(2, dtype=torch.bfloat16)}, {"theta.0": None},
     {".": torch.ones(1)}, {"theta.-1": torch.ones(1)}, {"payload.0": torch.ones(2, 2)}],
)  # fmt: skip
def test_unexpected_tensors_are_reported_or_ignored(
    checkpoint: Path, change: dict[str, torch.Tensor | None], check_error_text: Check
) -> None:
    [path] = checkpoint.glob("*.safetensors")
    tensors = {name: one for name, one in {**load_file(path), **change}.items() if one is not None}
    put_tensors(checkpoint, save(tensors))
    read(checkpoint, check_error_text)


def test_checkpoint_cannot_name_a_file_outside_its_folder(checkpoint: Path, check_error_text: Check) -> None:
    tree = json.loads((checkpoint / INDEX_NAME).read_bytes().split(b"\n")[1])
    [path] = checkpoint.glob("*.safetensors")
    outside = checkpoint.parent / "outside.safetensors"
    path.rename(outside)
    for name in ("../outside.safetensors", str(outside), "..", "", "\0"):
        put_index(checkpoint, json.dumps({**tree, "tensors_file": name}).encode())
        assert read(checkpoint, check_error_text) is None
    os.replace(outside, path)


# ----------------------------------------------------------------------------------------------------------------- soak


@pytest.mark.soak
@pytest.mark.parametrize("kind", TOML)
def test_mutated_files_soak(kind: str, tmp_path: Path, make_mutator: MakeMutator, check_error_text: Check) -> None:
    make, name, read_one = TOML[kind]
    text, mutator = make(tmp_path), make_mutator(11)
    for _ in range(SOAK_EXAMPLES):
        path = put(tmp_path / name, mutate_lines(mutator, text))
        error_text(lambda path=path: read_one(path), check_error_text)  # type: ignore[misc]
