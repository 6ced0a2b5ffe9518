"""No column that changes the meaning of a record is dropped, and no held-out file is trained on."""

import pytest

from isles.workers.trainer.data.dataset import load_text
from isles.workers.trainer.data.records.layouts import Layouts
from isles.workers.trainer.data.settings import DataSettings


def converted(**record):
    return Layouts(DataSettings()).convert(record, "line 1")[1]


def test_an_input_that_equals_the_output_is_kept():
    assert converted(instruction="Fix", input="He runs.", output="He runs.").messages[0]["content"] == "Fix\n\nHe runs."


def test_a_prompt_keeps_its_system_text_and_input():
    assert converted(system="S", prompt="P", input="I", completion="C").prompt == "S\n\nP\n\nI"


@pytest.mark.parametrize("column", ["completion_mask", "assistant_masks"])
def test_a_token_mask_is_obeyed(column):
    assert converted(input_ids=[5, 6, 7], **{column: [0, 0, 1]}).mask.tolist() == [False, False, True]


def test_held_out_files_need_no_file_named_train(chat_file, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    (tmp_path / "set").mkdir()
    for name, numbers in {"chats": range(9), "chats_val": range(9, 13), "chats_test": range(13, 15)}.items():
        chat_file(numbers, f"set/{name}.jsonl")
    data = load_text(DataSettings(data=str(tmp_path / "set")), None, 200)
    assert (len(data.train), len(data.validation)) == (9, 4)
    assert any("test" in warning for warning in data.warnings)
