"""The names of saved results after a rollback and its undo."""

import json
from types import SimpleNamespace

import numpy as np
from safetensors.numpy import save_file

from isles.proto.run.record import Rollback, RunRecord
from isles.workers.trainer.training.saved_models import sort_results


def record(*jumps):
    rollbacks = [
        Rollback(versions=(at,), at_round=at, to_round=to, tokens_undone=0, rounds_undone=0, unix=0) for at, to in jumps
    ]
    return RunRecord.model_construct(run="main", sync=SimpleNamespace(num_fragments=1), rollbacks=tuple(rollbacks))


def save(path, number, run="main"):
    rounds = {"versions": [number, 1000], "round": number, "rounds_committed": number}
    text = json.dumps({"run": run, "validation_loss": 1.0, **rounds})
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".safetensors":
        save_file({"weight": np.zeros(1)}, path, metadata={"isles": text})
    else:
        path.write_text(text)


def save_end(folder, number):
    for name in ("model.safetensors", "model/isles.json", "summary.json", "models/best/validation.json"):
        save(folder / name, number)
    save(folder / f"models/tokens-{number}00/model.safetensors", number)


def names(folder):
    return {str(path.relative_to(folder)) for path in (*folder.iterdir(), *folder.glob("models/*"))} - {"models"}


def undone(number):
    top = {f"undone-{number}-{name}" for name in ("model.safetensors", "model", "summary.json")}
    return top | {f"models/best-undone-{number}", f"models/undone-{number}-tokens-{number}00"}


def test_undone_results_lose_their_names_and_an_undo_gives_them_back(tmp_path):
    save(tmp_path / "models/tokens-200/isles.json", 2)
    save(tmp_path / "models/tokens-900/isles.json", 9, run="other")
    save(tmp_path / "my-export.safetensors", 8)
    untouched = names(tmp_path)
    save_end(tmp_path, 8)
    before = names(tmp_path)
    assert len(sort_results(tmp_path, record((9, 4)))) == 5
    assert names(tmp_path) == untouched | undone(8)
    assert sort_results(tmp_path, record((9, 4))) == []
    save_end(tmp_path, 12)
    sort_results(tmp_path, record((9, 4), (13, 8)))
    assert names(tmp_path) == before | undone(12)
    assert json.loads((tmp_path / "summary.json").read_text())["rounds_committed"] == 8


def test_a_restored_best_model_displaces_an_earlier_one(tmp_path):
    save(tmp_path / "models/best/validation.json", 2)
    save(tmp_path / "models/best-undone-7/validation.json", 7)
    sort_results(tmp_path, record((9, 4), (10, 8)))
    assert json.loads((tmp_path / "models/best/validation.json").read_text())["round"] == 7


def test_the_best_model_keeps_its_name_when_the_run_goes_back_to_the_point_before_it(tmp_path):
    save_end(tmp_path, 8)
    to_best, later = record((9, 4), (12, 0)).rollbacks
    to_best = to_best.model_copy(update={"keeps_best": True})
    sort_results(tmp_path, record().model_copy(update={"rollbacks": (to_best,)}))
    assert names(tmp_path) == undone(8) - {"models/best-undone-8"} | {"models/best"}
    sort_results(tmp_path, record().model_copy(update={"rollbacks": (to_best, later)}))
    assert names(tmp_path) == undone(8)
