"""isles works when it is installed outside the checkout."""

import json
import subprocess
import sys
import sysconfig
import venv

import pytest


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("source", ["wheel", pytest.param("git", marks=pytest.mark.soak)])  # the wheel comes from git
def test_an_installed_copy_trains(root, tmp_path, source):
    def run(*command):
        return subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout

    pip, python, target = (sys.executable, "-m", "pip"), tmp_path / "env" / "bin" / "python", f"git+{root.as_uri()}"
    venv.create(tmp_path / "env", symlinks=True)
    if source == "wheel":
        run(*pip, "wheel", "--no-deps", target)
        target = next(tmp_path.glob("isles-*.whl"))
    run(*pip, "--python", python, "install", "--no-deps", target)
    # Borrow the dependencies. A plain path does not activate the editable installation beside them.
    packages = next((tmp_path / "env").glob("lib/*/site-packages"))
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    assert (packages / "isles" / "py.typed").exists()
    assert run(python, "-c", "import inspect, isles; print(inspect.getfile(isles.Budget))").startswith(str(packages))
    advice = run(python, "-c", "from isles.proto.runtime.extras import install_text; print(install_text('train'))")
    assert advice.endswith(" -m pip install 'isles[train]'`\n")
    flags = ("--workers=1", "--tokens=5k", "--task.layers=1", "--task.width=16", "--no-evaluator", "--json")
    assert json.loads(run(python.with_name("isles"), "up", *flags))["status"] == "finished"
