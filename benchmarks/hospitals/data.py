"""Read the UCI heart disease files, and prepare them by the rules of FLamby's Fed-Heart-Disease."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch
from sklearn.model_selection import train_test_split
from torch import Tensor

NAMES: Final = ("cleveland", "hungarian", "switzerland", "va")
NUM_COLUMNS: Final = 14
"""The last is the diagnosis. The three before it are mostly missing, and are not used."""
NUMERIC_COLUMNS: Final = (0, 1, 3, 4, 5, 7, 8, 9)
INDICATORS: Final = ((2, 2), (2, 3), (2, 4), (6, 1), (6, 2))
"""Column and value, for all but the first type of chest pain and of resting ECG."""
NUM_INPUTS: Final = len(NUMERIC_COLUMNS) + len(INDICATORS)
TRAINING_SHARE: Final = 0.66
SPLIT_SEED: Final = 43
STRATUM_MIN: Final = 3
"""A hospital with fewer rows of a class is split without regard to the classes."""


@dataclass(frozen=True)
class Rows:
    """Standardised inputs, and one column that is 1 for a patient with heart disease."""

    inputs: Tensor
    labels: Tensor

    def __len__(self) -> int:
        return len(self.labels)


@dataclass(frozen=True)
class Hospital:
    name: str
    training: Rows
    test: Rows


def path_of(folder: Path, name: str) -> Path:
    return folder / f"processed.{name}.data"


def digest_of(folder: Path) -> str:
    return hashlib.sha256(b"".join(path_of(folder, name).read_bytes() for name in NAMES)).hexdigest()


def read_hospital(folder: Path, name: str) -> Hospital:
    """Split a hospital's complete rows, and standardise them by its own training rows."""
    inputs, labels = [], []
    path = path_of(folder, name)
    for line in path.read_text(encoding="utf-8-sig").split():
        fields = line.split(",")
        if len(fields) != NUM_COLUMNS:
            raise ValueError(f"{path} has a row of {len(fields)} columns instead of {NUM_COLUMNS}: {line:.80}")
        if "?" not in fields[:10]:
            indicators = [float(float(fields[column]) == value) for column, value in INDICATORS]
            inputs.append([float(fields[column]) for column in NUMERIC_COLUMNS] + indicators)
            labels.append(float(float(fields[-1]) > 0))
    training, test = map(
        sorted,
        train_test_split(
            range(len(labels)),
            train_size=TRAINING_SHARE,
            test_size=1 - TRAINING_SHARE,
            random_state=SPLIT_SEED,
            stratify=labels if min(labels.count(0), labels.count(1)) >= STRATUM_MIN else None,
        ),
    )
    table, column = torch.tensor(inputs), torch.tensor(labels).unsqueeze(1)
    table = (table - table[training].mean(dim=0)) / (table[training].std(dim=0) + 1e-9)
    return Hospital(name, Rows(table[training], column[training]), Rows(table[test], column[test]))


def read_hospitals(folder: Path) -> list[Hospital]:
    return [read_hospital(folder, name) for name in NAMES]


def pool(parts: Sequence[Rows]) -> Rows:
    return Rows(torch.cat([part.inputs for part in parts]), torch.cat([part.labels for part in parts]))
