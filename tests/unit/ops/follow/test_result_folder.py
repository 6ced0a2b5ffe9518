"""A new run sets the results of the last one aside."""

from pathlib import Path

from isles.ops.follow.result_folder import ResultFolder


def test_a_model_that_another_user_copied_in_is_renamed_in_place(tmp_path, monkeypatch):
    def rename(path, target, original=Path.rename):
        """Apply the rule for a folder that the caller cannot write, which root would never meet."""
        if path.name == "best" and target.parent != path.parent:
            raise PermissionError
        return original(path, target)

    monkeypatch.setattr(Path, "rename", rename)
    (tmp_path / "best").mkdir()
    (tmp_path / "summary.json").write_text("{}")
    folder = ResultFolder(tmp_path)
    assert folder.set_results_aside() == tmp_path / "earlier-1"
    assert (tmp_path / "earlier-1/summary.json").is_file()
    assert (tmp_path / "earlier-1-best").is_dir()
    assert folder.set_results_aside() is None
