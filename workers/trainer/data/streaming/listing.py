"""List the training and validation files of a streamed source, without downloading them."""

import os
import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

lazy from huggingface_hub import hf_hub_url
lazy from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

from isles.proto.config.credentials import REDACTED, without_secrets
from isles.proto.errors import UsageError
from isles.proto.runtime.digests import begin_digest, digest_of
from isles.workers.trainer.data.formats.detection import is_compressed
from isles.workers.trainer.data.formats.table import format_of
from isles.workers.trainer.data.hub import HubDataset
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.passages import PASSAGE_CHARS_MIN
from isles.workers.trainer.data.records.values import common_prefix
from isles.workers.trainer.data.settings import DataSettings, is_url
from isles.workers.trainer.data.sources import (
    NoFilesError,
    choose_splits,
    hub_splits,
    local_text_splits,
    text_splits_by_name,
)
from isles.workers.trainer.data.streaming.retry import SourceError
from isles.workers.trainer.data.streaming.stores import BucketStore, File, FolderStore, Store, WebStore

NUMBER_RANGE: Final = re.compile(r"\{(\d{1,9})\.\.(\d{1,9})\}")
"""Stands for several files in a web address, as in `part-{000..127}.jsonl`."""
WEB_FILES_MAX: Final = 100_000
LOOKUP_THREADS: Final = 16
COMPARED_FILES: Final = 4
"""Pairs of files that are compared to find a copy of the validation data. Each takes four requests."""
EXCERPT_BYTES: Final = 1 << 16
"""Compared at both ends of a validation text, to find it in a training file. More than a licence has."""
PROBED_FILES: Final = 256
PROBE_BYTES: Final = 4096
"""Copies of a local file share no version, so the digest covers this much of both ends of `PROBED_FILES` files."""

Splits = dict[str, list[File]]


@dataclass
class Listing:
    """The files of one source, each list sorted by name."""

    store: Store
    train: list[File]
    validation: list[File]
    pinned: dict[str, str] = field(default_factory=dict)
    """The settings that name a Hub dataset at its commit."""

    def digest(self) -> str:
        """Return a digest of names, sizes and versions that is equal for copies of the source."""
        digest = begin_digest()
        for files in (self.train, self.validation):
            probed = set(files[:: -(-len(files) // PROBED_FILES) or 1])
            for file in files:
                version = file.version
                if isinstance(self.store, FolderStore):
                    version = self.probe(file) if file in probed else ""
                name = file.name if len(files) > 1 else ""
                digest.update(ascii((name, file.size, version)).encode())
            digest.update(b"\n")
        return digest.hexdigest()

    def copies_of(self, evaluation: Listing) -> list[File]:
        """Return the training files that have the size, start and end of a validation file of another listing."""
        by_size: dict[int, list[File]] = {}
        for file in evaluation.validation:
            by_size.setdefault(file.size, []).append(file)
        pairs = [(file, other) for file in self.train for other in by_size.get(file.size, [])[:COMPARED_FILES]]
        pairs.sort(key=_unlikeness)  # token files often have equal sizes
        return [file for file, other in pairs[:COMPARED_FILES] if self.probe(file) == evaluation.probe(other)]

    def refuse_excerpts(self, other: Listing) -> None:
        """Raise UsageError if one of the first or last text files begins or ends with a validation file of `other`."""
        train, validation = (
            [file for file in files if format_of(Path(file.name)).holds == "text" and file.size >= PASSAGE_CHARS_MIN]
            for files in (self.train, other.validation)
        )
        half = COMPARED_FILES // 2
        for file, part in product(sorted({*train[:half], *train[-half:]}), validation[:COMPARED_FILES]):
            size = min(part.size, EXCERPT_BYTES)
            for start in (0, file.size - part.size) if part.size < file.size else ():
                if all(
                    self.store.read(file, start + at, start + at + size) == other.store.read(part, at, at + size)
                    for at in (0, part.size - size)
                ):
                    raise UsageError(
                        f"{file.name} contains the validation text {part.name}, and a stream cannot leave that out. "
                        "Remove it from the training file, pass other --eval-data, or drop --streaming."
                    )

    def probe(self, file: File) -> str:
        """Return a digest of both ends of a file."""
        size = min(file.size, PROBE_BYTES)
        return digest_of(self.store.read(file, 0, size) + self.store.read(file, file.size - size, file.size))


def _unlikeness(pair: tuple[File, File]) -> tuple[bool, bool]:
    first, second = pair
    return first.version != second.version, Path(first.name).name != Path(second.name).name


def list_source(settings: DataSettings, setting: str, notes: Notes) -> Listing:
    """List the one source that `setting`, `data` or `eval_data`, names. Files that are left out go to `notes`.

    Raises:
        UsageError: If the source is missing, refuses access, or has no file that can be streamed.
        UnreachableError: If its server does not answer.
    """
    values = settings.model_dump()
    name, flag = values[setting], "--" + setting.replace("_", "-")
    pinned: dict[str, str] = {}
    version = max(2, settings.data_version)  # streaming began with version 2
    if is_url(name):
        store, splits = _list_url(name, flag, notes, version)
    elif (local := local_text_splits(name, flag, notes, version)) is not None:
        store, splits = _list_folder(name, local)
    else:
        hub = HubDataset(name, values[f"{setting}_revision"], is_streamed=True)
        pinned = {setting: hub.name, f"{setting}_revision": hub.commit}
        store, splits = _list_hub(hub, version)
    by_name = {file.name: file for files in splits.values() for file in files}
    names = {split: [file.name for file in files] for split, files in splits.items()}
    chosen = choose_splits(names, setting, settings.model_copy(update={"data": store.label}), notes)
    train, validation = (_streamable(map(by_name.__getitem__, files), notes, version) for files in chosen)
    if not (train if setting == "data" else validation):
        failure = f"{flag} {store.label} has no files that can be streamed."
        raise NoFilesError(" ".join([failure, *notes.sentences(), "Pass parquet, JSONL, text or token files."]))
    return Listing(store, train, validation, pinned)


def _streamable(files: Iterable[File], notes: Notes, version: int) -> list[File]:
    kept = []
    for file in sorted(set(files)):
        kind = format_of(path := Path(file.name), version)
        if kind.holds == "nothing":
            notes.skip("file", kind.refusal, file.name)
        elif kind.split is None or (kind.split == "row groups" and is_compressed(path)):
            notes.skip("file", "this format cannot be streamed; convert it to parquet or JSONL", file.name)
        elif not file.size:
            notes.skip("file", "empty", file.name)
        else:
            kept.append(file)
    return kept


def _list_folder(name: str, splits: dict[str, list[Path]]) -> tuple[Store, Splits]:
    folders = {os.path.dirname(os.path.abspath(path)) for paths in splits.values() for path in paths}
    store = FolderStore(name, Path(os.path.commonpath(folders or [os.getcwd()])))
    try:
        return store, {split: list(map(store.describe, paths)) for split, paths in splits.items()}
    except OSError as error:
        raise UsageError(f"Cannot read {name}: {error}. Check the path and its permissions.") from error


def _list_hub(hub: HubDataset, version: int) -> tuple[Store, Splits]:
    url_of = partial(hf_hub_url, hub.repo, repo_type="dataset", revision=hub.commit)
    remedy = "Set HF_TOKEN for a private or gated dataset."
    store = WebStore(hub.name, url_of, remedy, build_hf_headers(), is_pinned=True)
    splits, files = hub_splits(hub, version), hub.files()
    return store, {split: [File(name, *files[name]) for name in names] for split, names in splits.items()}


def _list_url(url: str, flag: str, notes: Notes, version: int) -> tuple[Store, Splits]:
    label = without_secrets(url)
    if url.endswith(f"?{REDACTED}") or f"//{REDACTED}@" in url:
        raise UsageError(f"The credentials or signature of {flag} {label} are not stored. Pass {flag} again, in full.")
    scheme, _, rest = url.partition("://")
    store: Store
    if scheme.lower() in ("http", "https"):
        store, files = _list_web(url, label)
    elif scheme.lower() not in ("s3", "gs"):
        raise UsageError(f"{flag} {label} has an unknown scheme. Use s3://, gs://, https:// or hf://datasets/.")
    elif label != url:
        raise UsageError(
            f"{flag} {label} takes no credentials or options in its URL. Set variables such as AWS_ACCESS_KEY_ID, "
            "AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL."
        )
    else:
        store, files = _list_bucket(label, scheme.lower(), rest)
    if not files:
        raise NoFilesError(f"{flag} {label} does not exist: no object matches it. Check the bucket and the path.")
    if len(files) == 1:
        return store, {"train": files}
    by_name = {file.name: file for file in files}
    splits = text_splits_by_name(list(by_name), notes, version)
    return store, {split: [by_name[name] for name in names] for split, names in splits.items()}


def _list_bucket(label: str, scheme: str, location: str) -> tuple[Store, list[File]]:
    """List a folder, a glob or one object."""
    bucket, _, key = location.partition("/")
    fixed = re.split(r"[*\[]", key)[0]
    root = fixed[: fixed.rfind("/") + 1]
    name, store = key.removeprefix(root), BucketStore(label, scheme, bucket, root)
    if fixed != key:
        patterns = (name, name.replace("**/", ""))
        return store, [file for file in store.list("") if any(fnmatchcase(file.name, one) for one in patterns)]
    folder = BucketStore(label, scheme, bucket, f"{key}/" if name else key)
    try:
        if name and (file := store.find(name)) is not None and file.size:  # some servers describe a folder as empty
            return store, [file]
    except SourceError:  # a policy for `web/*` does not cover the object `web`
        if files := folder.list(""):
            return folder, files
        raise
    return folder, folder.list("")


def _list_web(url: str, label: str) -> tuple[Store, list[File]]:
    urls = [url]
    if match := NUMBER_RANGE.search(url):
        numbers = range(int(match[1]), int(match[2]) + 1)
        if not 0 < len(numbers) <= WEB_FILES_MAX:
            raise UsageError(f"{label} names {len(numbers):,} files. Use a range of 1 to {WEB_FILES_MAX:,}.")
        urls = [url.replace(match[0], str(number).zfill(len(match[1]))) for number in numbers]
    try:
        paths = [unquote(urlsplit(one).path) for one in urls]
    except ValueError:
        raise UsageError(f"{label} is not a valid URL. Correct it.") from None
    start = common_prefix(*paths).rfind("/") + 1  # cut back to a whole folder
    by_name = {path[start:]: one for path, one in zip(paths, urls, strict=True)}
    if "" in by_name or len(by_name) < len(urls):
        raise UsageError(f"{label} names no file, and a web folder cannot be listed. Use .../part-{{000..127}}.jsonl.")
    store = WebStore(label, by_name.__getitem__, "Check the URL. If it is presigned, it may have expired.")
    files = [store.describe(name) for name in list(by_name)[:1]]  # a wrong address fails once
    context, pool = copy_context(), ThreadPoolExecutor(LOOKUP_THREADS)
    try:
        files += pool.map(lambda name: context.copy().run(store.describe, name), list(by_name)[1:])
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    return store, files
