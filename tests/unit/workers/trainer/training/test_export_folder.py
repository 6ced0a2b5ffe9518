"""Which folders an export may write into."""

import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.training.saving import _earlier_files


@pytest.mark.parametrize("name", ["data", "best"])
def test_a_data_file_named_like_the_best_models_is_not_taken_for_an_export(tmp_path, name):
    (folder := tmp_path / name).mkdir()
    (folder / "validation.json").write_text('[{"text": "a row"}]')
    with pytest.raises(UsageError, match="not an earlier export"):
        _earlier_files(folder)


def test_a_releases_best_model_without_a_description_is_replaced(tmp_path):
    (folder := tmp_path / "best").mkdir()
    (folder / "validation.json").write_text('{"run": "main", "validation_loss": 1.5, "tokens": 9}')
    assert _earlier_files(folder) == ["model.safetensors", "validation.json"]
