"""A run that release 0.2.0 stored keeps its examples. The digests were computed with commit a192928."""

import io

import pyarrow as pa
import pytest
from pyarrow import feather

from isles.workers.trainer.data.dataset import load_images
from isles.workers.trainer.data.settings import DataSettings


def chat(answer="A", **fields):
    return {"messages": [{"role": "user", "content": "Q"}, {"role": "assistant", "content": answer, **fields}]}


def saved(write):
    file = io.BytesIO()
    write(file)
    return file.getvalue()


def write_workbook(file):
    import openpyxl

    book = openpyxl.Workbook()
    book.active.append(["text"])
    book.active.append(["from a sheet"])
    book.save(file)


TURNS = chat()["messages"]
OTHER = chat("B")["messages"][1]
TABLES = {
    "b.xlsx": saved(write_workbook),
    "c.feather": saved(lambda file: feather.write_feather(pa.table({"text": ["from a table"]}), file)),
}
FOLDERS = {
    "labels": {"a.csv": "prompt,completion,label\nQ,bad,false\nQ,good,true\nQ,worse,0\n"},
    "pairs": {
        "a.jsonl": [
            {"conversations": [*TURNS, TURNS[0]], "chosen": OTHER, "rejected": TURNS[1]},
            {"prompt": "Q", "response": "R", "chosen": "good", "rejected": "bad"},
        ]
    },
    "flags": {
        "a.jsonl": [
            chat(train=False),
            chat(weight="0"),
            chat(weight=0),
            {"input_ids": [5, 6], "loss_mask": [0, 0]},
            chat("B"),
        ]
    },
    "media": {
        "a.jsonl": [
            {**chat(), "images": ["a.jpg"]},
            chat([{"type": "image", "text": "B"}]),
            chat([{"image": 1}]),
            chat(),
        ]
    },
    "parts": {
        "a.jsonl": [
            chat([{"type": "reasoning", "text": "R"}, {"type": "text", "text": "A"}]),
            chat([{"type": "text", "value": "skipped"}]),
            chat([{"type": "thinking", "thinking": "skipped"}]),
            chat("B", thinking="R"),
        ]
    },
    "tools": {
        "a.jsonl": [
            {**chat(tool_calls=[{"name": "now", "args": {"a": 1}}]), "tools": [{"name": "now", "input_schema": {}}]},
            {"messages": [TURNS[0], {"role": "tool", "content": [{"text": "T", "score": 1}]}, OTHER]},
        ]
    },
    "columns": {
        "a.jsonl": [
            {"instruction": "Q", "output": {"skipped": 1}},
            {"instruction": "Q", "output": "A", "response": "B", "input": "I", "context": "C", "system_prompt": "S"},
            {"messages": [{"role": "prompter", "content": "skipped"}, OTHER]},
            {"messages": repr(TURNS)},
            {"prompt": repr(TURNS[:1]), "completion": repr(TURNS[1:])},
            {"text": repr(TURNS)},
        ]
    },
    "arrays": {"a.json": '[{"role": "user", "text": "Q"}, {"role": "assistant", "text": "A"}]'},
    "wrapped": {"a.json": '{"turns": [{"role": "user", "text": "Q"}, {"role": "assistant", "text": "A"}]}'},
    "documents": {
        "a.txt": [{"question": "Q", "answer": "A"}],
        "b.txt": [TURNS],
    },
    "tables-beside-records": {"a.jsonl": [chat()], **TABLES},
    "tables-beside-code": {"a.py": "pass\n", "val_set.feather": TABLES["c.feather"], "dev_a.txt": "text", **TABLES},
}
DIGESTS = {
    "labels": "87e5ffe7aa25d31454f1acac69ceafc6a13e85c9d26515b6b8ca6ebd588bb4c1",
    "pairs": "7ae111fbc2f1588a212fd6214dfb46cbac2fec8fbdd3fa5d534859f45b6b669c",
    "flags": "4973b571153ab812177e6abdc4e05b7b62d7b068af7bed822b9ef3aad5d2334e",
    "media": "1c998c2e5e821a6006991022137bb469976ff3118c03de7337bb5b3f378dfb5f",
    "parts": "6a091ef9abf60f401bc82e27700ca88480edf8acf4294f41cb89291963335fb0",
    "tools": "a538c3943dbe48703ff73ffec8b02f84c54aa5dd46821f05b37c9adbc548ead3",
    "columns": "5474f8176053b2034f950b5274c9516ae853b74ef6fea96434b182cd1630463e",
    "arrays": "6c53d3f694c66b36327de668a2cadcbd05f6405013b6ed1747d2071bc049f0ef",
    "wrapped": "6c53d3f694c66b36327de668a2cadcbd05f6405013b6ed1747d2071bc049f0ef",
    "documents": "0fe6c41b17e37adbeb1a19a7165e98cff724569f209d57dd3ad5b1761785b975",
    "tables-beside-records": "5150a755b1f88809227830fa4886a21592e4446a857f0644d18da9b331976f14",
    "tables-beside-code": "fdb1a4ff2a4e1f3b76014a007f8f718ecc87ae3c969d6a1cc3a913bd7ed80a15",
    "images": "84260b8bdd4847d5773e5f8336eaf57681b6b3ccf2c25c144ac5cd36375475dc",
}


@pytest.mark.long
@pytest.mark.parametrize("name", FOLDERS)
def test_text_data_gives_the_released_examples(name, write, load):
    for file, content in FOLDERS[name].items():
        write(f"d/{file}", content)
    assert load("d", data_version=1).digest == DIGESTS[name] != load("d").digest


def write_images(write):
    for shade, name in enumerate(["a/0", "a/1", "train/2", "val/3"]):
        write(f"d/{name}.pgm", b"P5 1 1 255\n" + bytes([shade]))
    write("d/metadata.csv", "file_name,label\na/0.pgm,x\na/1.pgm,y\ntrain/2.pgm,x\ntrain/4.pgm,y\nval/3.pgm,y\n")
    write("d/train/4.pgm", b"P5 1 1 255\n\4")


def test_images_keep_their_folders_as_classes(write):
    write_images(write)
    data = load_images(DataSettings(data="d", data_version=1))
    assert (data.labels, data.digest) == (("a", "train", "val"), DIGESTS["images"])
    assert load_images(DataSettings(data="d")).labels == ("x", "y")


def test_a_stored_run_warns_about_ignored_columns(write, load):
    warning = load(write("a.csv", FOLDERS["labels"]["a.csv"]), data_version=1).warnings[0]
    assert "column 'label'" in warning
    assert "keeps the rules that it started with" in warning
