"""Tokenise the Python sources of this machine, with a word-piece vocabulary that is built from them.

    corpus.py FOLDER VOCABULARY MEGABYTES

It writes `train.bin` and `validation.bin`, of 16-bit tokens. The vocabulary has the 256 bytes, and the most frequent
pieces of the training files.
"""

import os
import re
import sys
import sysconfig
from array import array
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from pathlib import Path
from typing import Final

PIECE: Final = re.compile(rb" ?[A-Z]?[a-z]{1,16}| ?[A-Z]{1,16}| ?\d{1,3}|\n {0,32}| ?[^\sA-Za-z\d]{1,3}| {1,16}|\s")
FILE_BYTES: Final = range(2_000, 200_000)
"""Smaller files are mostly a licence, and larger ones generated tables."""
VALIDATION_EVERY: Final = 20
BYTES_PER_PROCESS_MIN: Final = 4 << 20
"""Less text does not repay the start of a process."""


def find_sources(bytes_max: int) -> list[Path]:
    """List the files of the standard library and then of the installed packages, without copies of a file."""
    found: dict[tuple[str, int], Path] = {}
    total = 0
    # An environment on top of another one, such as an offline kit's, has only a few packages in its own folder.
    package_folders = [folder for folder in sys.path if any(Path(folder).glob("*.dist-info"))]
    for root in (sysconfig.get_path("stdlib"), *package_folders):
        for top, folders, names in os.walk(root):
            folders.sort()
            for path in (Path(top, name) for name in sorted(names) if name.endswith(".py")):
                if path.is_file() and (size := path.stat().st_size) in FILE_BYTES and (path.name, size) not in found:
                    found[path.name, size] = path
                    total += size
                if total >= bytes_max:
                    return list(found.values())
    return list(found.values())


def pieces(paths: Sequence[Path]) -> Iterator[bytes]:
    for path in paths:
        yield from PIECE.findall(path.read_bytes())


def count(paths: Sequence[Path]) -> Counter[bytes]:
    return Counter(pieces(paths))


def choose_vocabulary(counts: Counter[bytes], num_entries: int) -> dict[bytes, int]:
    """Return piece -> token, for all bytes and the most frequent longer pieces."""
    entries = [bytes([byte]) for byte in range(256)] + [piece for piece, _ in counts.most_common() if piece[1:]]
    return {piece: token for token, piece in enumerate(entries[:num_entries])}


def encode(vocabulary: Mapping[bytes, int], paths: Sequence[Path]) -> bytes:
    @cache
    def spell(piece: bytes) -> bytes:
        """Take the longest known prefix, and repeat that for the rest."""
        end = next(end for end in range(len(piece), 0, -1) if piece[:end] in vocabulary)
        return array("H", [vocabulary[piece[:end]]]).tobytes() + (spell(piece[end:]) if piece[end:] else b"")

    return b"".join(b"".join(map(spell, pieces([path]))) for path in paths)


def main() -> None:
    folder, num_entries, bytes_max = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]) << 20
    paths = find_sources(bytes_max)
    training = [path for number, path in enumerate(paths) if number % VALIDATION_EVERY]
    num_processes = max(1, min(os.cpu_count() or 1, bytes_max // BYTES_PER_PROCESS_MIN))
    with ProcessPoolExecutor(num_processes) as pool:

        def divide(files: Sequence[Path]) -> list[Sequence[Path]]:
            return [files[first::num_processes] for first in range(num_processes)]

        apply = pool.map if num_processes > 1 else map
        counts: Counter[bytes] = Counter()
        for part in apply(count, divide(training)):
            counts.update(part)
        vocabulary = choose_vocabulary(counts, num_entries)
        for name, files in (("train", training), ("validation", paths[::VALIDATION_EVERY])):
            (folder / f"{name}.bin").write_bytes(b"".join(apply(partial(encode, vocabulary), divide(files))))
    num_tokens = (folder / "train.bin").stat().st_size // 2
    print(f"corpus: {len(paths):,} files, {num_tokens:,} training tokens, {len(vocabulary):,} word pieces")


if __name__ == "__main__":
    main()
