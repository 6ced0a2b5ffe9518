"""Find and download the files of a Hub dataset, and read the splits that a dataset card declares."""

import logging
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

lazy from datasets import load_dataset_builder
lazy from huggingface_hub import HfApi, RepoFile, hf_hub_download, try_to_load_from_cache
lazy from huggingface_hub.errors import RevisionResolutionError

from isles.proto.errors import IslesError, OfflineError, UnreachableError, UsageError
from isles.workers.trainer.data.hub_retry import download_error, is_cut_off, is_offline, temporary_error, with_retries
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.storage.cache import cached, fingerprint

HUB_PREFIX: Final = "hf://datasets/"
HUB_NAME: Final = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?::(\w[\w.+-]*))?", re.ASCII)
"""`owner/name` or `owner/name:config`."""

LOOKUP_SECONDS: Final = 10
"""A mistyped relative path can look like a Hub name, so the first request must not wait long."""

DOWNLOAD_THREADS: Final = 8


class HubDataset:
    """A dataset on the Hub at one commit. Once it is cached, it needs no network.

    With `is_streamed`, lookups outlast a longer outage, and a stop request ends them.
    """

    def __init__(self, name: str, revision: str, *, is_streamed: bool = False) -> None:
        match = HUB_NAME.fullmatch(name.removeprefix(HUB_PREFIX))
        if match is None:
            raise UsageError(f"Invalid Hub dataset name {name!r}. Use {HUB_PREFIX}OWNER/NAME or OWNER/NAME:CONFIG.")
        self.name = HUB_PREFIX + match[0]
        self.repo, self._config = match[1], match[2] or ""
        self._streamed = self.name if is_streamed else ""
        self.commit = revision
        if not re.fullmatch("[0-9a-f]{40}", revision):
            local = "" if name.startswith(HUB_PREFIX) else "does not exist as a local path and "
            self.commit = _ask(
                lambda: self._resolve(revision or None),
                f"{name} {local}could not be found on the Hub",
                "Check the name and --data-revision, and set HF_TOKEN for a private or gated dataset.",
                may_be_path=bool(local),
                streamed=self._streamed,
            )

    def _resolve(self, revision: str | None) -> str:
        """Return a revision's commit. While the Hub is unavailable, that of the last lookup is used."""
        resolve = partial(HfApi().resolve_revision, self.repo, repo_type="dataset", revision=revision)
        try:
            HfApi().dataset_info(self.repo, revision=revision, timeout=LOOKUP_SECONDS)  # `resolve` has no timeout
            return resolve().resolved
        except Exception as error:
            if is_offline(error) or temporary_error(error):
                with suppress(RevisionResolutionError):
                    commit = resolve(local_files_only=True).resolved
                    logging.getLogger(__name__).warning("The Hub is unavailable. Using %s at %s.", self.name, commit)
                    return commit
            raise

    def splits(self) -> dict[str, list[str]]:
        """Return the files of each split, relative to the repository."""
        name = HUB_PREFIX + self.repo
        root = f"{name}@{self.commit}/"
        return cached(
            [self.name, self.commit], lambda _: _splits(name, self._config, self.commit, root, self._streamed)
        )[1]

    def files(self) -> dict[str, tuple[int, str]]:
        """Return the size and content hash of every file in the repository."""

        def fetch() -> dict[str, tuple[int, str]]:
            tree = HfApi().list_repo_tree(self.repo, recursive=True, revision=self.commit, repo_type="dataset")
            return {one.path: (one.size, one.blob_id) for one in tree if isinstance(one, RepoFile)}

        failure, remedy = f"Cannot list the files of {self.name}", "Check the connection and HF_TOKEN."
        key = ["files", self.repo, self.commit]
        return cached(key, lambda _: _ask(fetch, failure, remedy, streamed=self._streamed))[1]

    def missing_bytes(self, files: list[str]) -> int:
        """Return the size of the files that are not in the Hub cache yet, or 0 if the Hub does not tell."""
        find = partial(try_to_load_from_cache, self.repo, repo_type="dataset", revision=self.commit)
        missing = [file for file in files if not isinstance(find(file), str)]
        with suppress(UsageError):
            sizes = self.files() if missing else {}
            return sum(sizes[file][0] for file in missing if file in sizes)
        return 0

    def download(self, files: list[str]) -> list[Path]:
        """Download the files that are not in the Hub cache yet, and return all local paths."""

        def fetch(file: str) -> Path:
            call = partial(hf_hub_download, self.repo, file, repo_type="dataset", revision=self.commit)
            failure = f"Cannot download {file} of {self.name}"
            try:
                return Path(str(with_retries(call, failure)))
            except IslesError:
                raise
            except Exception as error:
                raise download_error(error, failure) from error

        with ThreadPoolExecutor(DOWNLOAD_THREADS) as pool:
            return list(pool.map(fetch, files))


def card_splits(folder: Path, config: str, files: list[Path], notes: Notes) -> dict[str, list[str]] | None:
    """Return the relative paths of each split that the folder's README declares, or None if it has no configs."""
    card = folder / "README.md"
    content = card.read_bytes() if card.is_file() else b""
    header = re.match(rb"\s*---(.*?)\n---", content, re.DOTALL)
    if re.match(rb"[\xbb-\xff]{2,3}---.*\nconfigs:", content.replace(b"\0", b""), re.DOTALL):
        # Reading it would change the examples of a stored run.
        notes.add(
            "Ignored", "dataset card", "it has a byte order mark", card, "Save it as plain UTF-8 to use its splits."
        )
    if not config and not (header and b"\nconfigs:" in header[1]):
        return None
    root = folder.resolve().as_posix()
    return cached([root, config, fingerprint(files)], lambda _: _splits(root, config, None, f"{root}/"))[1]


def _splits(name: str, config: str, revision: str | None, root: str, streamed: str = "") -> dict[str, list[str]]:
    load = partial(load_dataset_builder, name, config or None, revision=revision)
    splits = _ask(
        lambda: dict(load().config.data_files),
        f"Cannot list the files of {name}",
        f"If it has several configs, choose one with {name}:CONFIG.",
        streamed=streamed,
    )
    for file in (file for files in splits.values() for file in files):
        if not file.startswith(root) or ".." in PurePosixPath(file).parts:
            raise UsageError(f"The card of {name} names {file}, which is outside the dataset. Pass the files directly.")
    return {str(split): [file.removeprefix(root) for file in files] for split, files in splits.items()}


def _ask[Result](
    call: Callable[[], Result], failure: str, remedy: str, *, may_be_path: bool = False, streamed: str = ""
) -> Result:
    """Make a call with retries. Raises UnreachableError if the Hub is unavailable, and otherwise UsageError.

    On an offline machine, a name that `may_be_path` is more likely a mistyped path, and so an OfflineError.
    """
    try:
        return with_retries(call, failure, streamed=streamed)
    except IslesError:
        raise
    except Exception as error:  # HTTP, YAML and dataset errors have no common base class
        cause = " ".join(str(error).partition("Example of usage")[0].split())
        if (is_offline(error) or is_cut_off(error)) and not may_be_path:
            raise UnreachableError(f"{failure} ({cause:.600}). Check the network and HF_HUB_OFFLINE.") from error
        raise (OfflineError if is_cut_off(error) else UsageError)(f"{failure} ({cause:.600}). {remedy}") from error
