"""all-MiniLM-L6-v2 learns to retrieve the name of a query's intent, on Banking77 (Casanueva et al.)."""

import csv
import json
import random
from pathlib import Path
from typing import Final

from sentence_transformers import SentenceTransformer

EXAMPLE: Final = "sentence_embeddings.py"
TRAINING_DATA: Final = "pairs.csv"
METRIC: Final = "Accuracy"
MODEL: Final = "sentence-transformers/all-MiniLM-L6-v2"
NUM_TRAINING, NUM_HELD_OUT = 3200, 2000


def prepare(data: Path, folder: Path) -> Path:
    """Write the inputs, and return the model to score as the starting point."""
    with data.open(encoding="utf-8", newline="") as file:
        pairs = [(text, label.replace("_", " ")) for text, label in list(csv.reader(file))[1:]]
    chosen = random.Random(0).sample(pairs, NUM_TRAINING + NUM_HELD_OUT)
    with (folder / TRAINING_DATA).open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("query", "intent"), *chosen[:NUM_TRAINING]])
    (folder / "held_out.json").write_text(json.dumps(chosen[NUM_TRAINING:]), encoding="utf-8")
    SentenceTransformer(MODEL).save_pretrained(str(folder / "model"))
    return folder / "model"


def score(saved: Path, folder: Path) -> float:
    """Return the fraction of the held-out queries that are nearest to the name of their own intent."""
    queries, intents = zip(*json.loads((folder / "held_out.json").read_text(encoding="utf-8")), strict=True)
    model, names = SentenceTransformer(str(saved)), sorted(set(intents))
    nearest = model.similarity(model.encode(list(queries)), model.encode(names)).argmax(1)
    return float(sum(names[found] == intent for found, intent in zip(nearest, intents, strict=True)) / len(intents))
