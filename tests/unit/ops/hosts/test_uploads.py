import glob
import io
import subprocess
import sys
import zipfile

import pytest

from isles import __version__
from isles.ops.hosts.uploads import find_uploads
from isles.ops.hosts.wheel import build_wheel, installed_versions


def test_a_folder_is_copied_without_keys_runs_environments_and_hidden_files(tmp_path):
    folder = tmp_path / "a [b]"
    private = ("runs/x/keys/broker.key", "runs/x/store/blob", "venv/pyvenv.cfg", "eu.invite", "my.key", ".env")
    for name in ("train.py", "data/a.txt", *private):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    (folder / "data/loop").symlink_to(folder)
    root = glob.escape(str(folder))

    def names(*patterns):
        return sorted(one.name.partition("a [b]/")[2] for one in find_uploads(list(patterns)))

    assert names(root) == ["data/a.txt", "train.py"]
    (folder / "data/loop").unlink()
    assert names(f"{root}/*") == names(f"{root}/**") == ["data/a.txt", "train.py"]
    assert names(f"{root}/.env") == [".env"]


@pytest.mark.long
def test_the_wheel_is_reproducible_and_yields_itself_when_installed(tmp_path, request):
    root = request.config.rootpath
    name, content = build_wheel()
    assert (name, content) == (f"isles-{__version__}-py3-none-any.whl", build_wheel()[1])
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        archive.extractall(tmp_path)
        members = set(archive.namelist())
    sources = [*root.glob("[bopw]*/__init__.py"), *root.glob("ops/hosts/*.py"), *root.glob("ops/dashboard/static/*")]
    assert {f"isles/{path.relative_to(root)}" for path in sources if path.parent.name != "benchmarks"} <= members
    program = "import sys, isles.ops.hosts.wheel as w; assert sys.argv[1] in w.__file__\n"
    program += "sys.stdout.buffer.write(w.build_wheel()[1])"
    command = [sys.executable, "-c", program, str(tmp_path)]
    assert subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stdout == content


def test_preferred_versions_name_no_build_and_not_isles():
    versions = dict(line.split("==") for line in installed_versions())
    assert "isles" not in versions
    assert "+" not in versions["torch"]
