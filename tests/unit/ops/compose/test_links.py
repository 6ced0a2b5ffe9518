"""Links from the input folder into DATA_DIR. The host's paths do not exist here, as in a container."""

import os
from pathlib import Path

import pytest

from isles.ops.compose import links as links_module
from isles.ops.compose.links import InputLinks
from isles.proto.errors import UsageError
from isles.workers.tracking.working_directory import WorkingDirectory

HOST = {"HOST_PWD": "/people/me/isles", "HOST_HOME": "/people/me", "HOST_INPUT_DIR": "../lab"}


@pytest.fixture
def root(tmp_path):
    for name in ("input/src/train.py", "dataset/clicks/rows.csv"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "masks").mkdir()
    return tmp_path


def links_of(root, data_dir):
    return InputLinks.of({**HOST, "HOST_DATA_DIR": data_dir}, "/", root / "input", root / "dataset")


@pytest.mark.parametrize("data_dir", ["/people/me/sets", "/people/me/sets/", "~/sets", "../sets"])
@pytest.mark.parametrize("target", ["/people/me/sets/clicks", "../../sets/clicks", "../chained/clicks"])
def test_a_link_into_the_data_works_however_the_paths_are_written(root, data_dir, target):
    (root / "input/src/data").symlink_to(target)
    (root / "input/chained").symlink_to("../sets")
    (root / "input/own.py").symlink_to("/people/me/lab/src/train.py")
    view = root / "masks/input"
    assert links_of(root, data_dir).write_view(view) == []
    for folder in (view, WorkingDirectory(root / "input", root / "work", view).update()):
        texts = [(folder / name).read_text() for name in ("src/data/rows.csv", "own.py", "src/train.py")]
        assert texts == ["dataset/clicks/rows.csv", "input/src/train.py", "input/src/train.py"]


def test_other_dangling_links_are_named_but_not_those_of_tools(root, monkeypatch):
    monkeypatch.setattr(links_module, "NAMED_MAX", 3)
    (root / "input/.venv").mkdir()
    targets = {"a": "/disk/rows", "b": "../sets/typo", "c": "c", "d": "/disk/more", ".venv/python": "/disk/python"}
    for name, target in {**targets, "fine": "src"}.items():
        (root / "input" / name).symlink_to(target)
    outside, missing, loop, rest = links_of(root, "~/sets").write_view(root / "masks/input")
    assert outside.startswith("The link a in INPUT_DIR leads to /disk/rows, which the containers cannot see.")
    assert missing == "The link b in INPUT_DIR leads to /people/me/sets/typo, which does not exist."
    assert (loop[:11], rest[:12]) == ("The link c ", "1 more links")


def test_a_large_folder_of_links_works(root, monkeypatch):
    monkeypatch.setattr(links_module, "ENTRIES_MAX", 2)
    for number in range(5):
        (root / f"input/src/{number}.csv").symlink_to("/people/me/sets/clicks/rows.csv")
    assert links_of(root, "~/sets").write_view(root / "masks/input") == []
    assert sum(path.is_file() for path in root.glob("masks/input/src/*.csv")) == 5


def test_a_folder_that_is_replaced_by_a_link_is_followed(root):
    view, work = root / "masks/input", WorkingDirectory(root / "input", root / "work", root / "masks/input")
    links_of(root, "").write_view(view)
    work.update()
    (root / "input/src/train.py").unlink()
    (root / "input/src").rmdir()
    (root / "input/src").symlink_to("/people/me/sets/clicks")
    links_of(root, "~/sets").write_view(view)
    assert os.listdir(work.update() / "src") == ["rows.csv"]
    assert len(links_of(root, "").write_view(view)) == 1
    assert view.readlink() == root / "input"


@pytest.mark.parametrize(("data_dir", "is_free"), [("/people/me/sets", True), ("/usr", False), ("/cache/a", False)])
def test_the_data_is_also_at_its_own_path_unless_the_container_needs_that(root, data_dir, is_free):
    warning = links_of(root, data_dir).place_data(link := root / "masks/data")
    assert (link.readlink(), bool(warning)) == (Path(data_dir) if is_free else root / "dataset", not is_free)
    links_of(root, "").place_data(link)
    assert not os.path.lexists(link)


def test_a_data_folder_that_would_show_the_secrets_is_refused(root):
    with pytest.raises(UsageError, match=r"DATA_DIR=~ contains the folder of docker-compose\.yml"):
        links_of(root, "~")
