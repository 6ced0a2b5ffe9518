"""A private site reads its files with the run's flags, where they fit."""

import json

import pytest
from PIL import Image

from isles.workers.trainer.data.settings import READING_SETTINGS, DataSettings
from isles.workers.trainer.data.site_flags import inherited_flags
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import LOCAL

PAIR = {"layout": "instruction", "prompt_column": "text", "completion_column": "gist"}
CLASSES = {"layout": "classification", "text_column": "a,b", "label_column": "team"}


def inherited(run, data, **own):
    flags, warnings = inherited_flags(run, DataSettings(data=data, **own))
    return flags, " ".join(warnings)


def table(columns):
    return [dict.fromkeys(columns.split(), "some words")]


@pytest.mark.parametrize(
    ("run", "columns", "own", "taken", "lacking"),
    [
        (PAIR, "Text Gist", {}, PAIR, ""),
        (PAIR, "prompt response", {}, ["layout"], "--completion-column 'gist' --prompt-column 'text'"),
        (PAIR, "text", {}, [], "--completion-column"),
        (PAIR, "text gist b", {"completion_column": "b"}, ["layout", "prompt_column"], ""),
        (PAIR, "text gist", {"layout": "text"}, [], ""),
        (PAIR, "text gist", {"prompt_column": "Gist"}, [], ""),
        (PAIR, "text response", {}, ["layout", "prompt_column"], "--completion-column 'gist'"),
        (PAIR | {"prompt_column": "response"}, "prompt response", {}, ["layout"], "--completion-column"),
        (PAIR | {"completion_column": "question"}, "question answer", {}, ["layout"], "--completion-column"),
        (CLASSES, "a b", {"label_column": "b"}, ["layout"], "--text-column 'a,b'"),
        ({"layout": "instruction"}, "messages", {}, [], ""),
        (CLASSES, "a b team label", {}, CLASSES, ""),
        (CLASSES, "a b label", {}, ["layout", "text_column"], "--label-column 'team'"),
        ({"label_column": "team"}, "body team label", {}, ["label_column"], ""),
        ({"label_column": "team"}, "body team label", {"label_column": ""}, [], ""),
        ({"label_column": "none"}, "prompt completion label", {}, ["label_column"], ""),
    ],
)
def test_flags_that_fit_are_taken_and_a_sites_own_win(write, run, columns, own, taken, lacking):
    flags, warning = inherited(run, write("a.jsonl", table(columns)), **own)
    assert flags == {name: run[name] for name in taken}
    assert f"a.jsonl lacks the columns for the run's {lacking}" in warning if lacking else not warning


@pytest.mark.parametrize(
    ("name", "content", "run"),
    [
        (
            "a.csv",
            "\ufeffThe text;The gist\r\na, b;c\r\n",
            {"prompt_column": "the text", "completion_column": "the gist"},
        ),
        ("a.json", json.dumps({"items": table("text gist")}), PAIR),
        ("a.jsonl", [{"pair": {"en": "a", "de": "b"}}], {"prompt_column": "pair.en", "completion_column": "pair.de"}),
        ("a.bin", bytes(16), {"token_dtype": "uint32"}),
    ],
)
def test_flags_are_taken_for_any_format(write, name, content, run):
    assert inherited(run, write(name, content)) == (run, "")


def test_the_label_column_of_images_is_taken(write, datasets):
    write("pictures/metadata.csv", "file_name,label,team\na.png,x,y\n")
    (image := Image.new("L", (1, 1))).save("pictures/a.png")
    datasets.Dataset.from_dict({"image": [image], "label": [0], "team": [1]}).to_parquet("a.parquet")
    for name in ("pictures", "a.parquet"):
        assert inherited({"label_column": "team"}, name) == ({"label_column": "team"}, "")


def test_each_source_takes_the_flags_of_the_runs_source_that_it_resembles(write):
    run = {"text_column": "body\ncode"}
    body, code, both = (write(f"{n}.jsonl", table(names)) for n, names in enumerate(["body", "code", "body code"]))
    assert inherited(run, code) == ({"text_column": "code"}, "")
    assert inherited(run, f"{code}\n{body}") == ({"text_column": "code\nbody"}, "")
    assert inherited(run, f"{body}\n{both}") == (run, "")
    assert "fits several of the run's sources, and is read with --text-column 'body'" in inherited(run, both)[1]


def test_a_stored_run_keeps_its_examples_and_warns(write):
    flags, warning = inherited(PAIR, name := write("a.jsonl", table("text gist")), data_version=7)
    assert not flags
    assert "is read without the run's --completion-column 'gist' --layout 'instruction'" in warning
    assert inherited(PAIR, name, data_version=7, **PAIR) == ({}, "")
    assert not inherited({"layout": "classification"}, name, data_version=7)[1]


def test_no_other_data_setting_can_be_lost():
    refused_with_private_data = {"streaming", "data_weights"}
    shared = TaskSettings.data_fields() - LOCAL - {"encoding", "allow_skipped_rows"}  # each site's own matter
    assert shared == {*READING_SETTINGS, *refused_with_private_data, "data_version"}
