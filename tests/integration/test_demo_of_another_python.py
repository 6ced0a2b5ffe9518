"""The demo's corpus is the standard library, which changes with Python."""

import re
import subprocess

import pytest

from support.manual import ROOT

OLD_PYTHON = """
import sysconfig
get_path = sysconfig.get_path
sysconfig.get_path = lambda name, *rest, **more: {library!r} if name == "stdlib" else get_path(name, *rest, **more)
"""
TINY = ("--workers=us=1", "--no-evaluator", "--task.layers=1", "--task.width=16", "--step-seconds=0")


@pytest.mark.long
def test_a_demo_resumes_on_the_new_library_and_on_a_copy_of_its_own(small_run, tmp_path, monkeypatch):
    library, prelude = tmp_path / "python3.11", tmp_path / "prelude.py"
    for name in ("os.py", "json/tool.py", "json/tests/a.py", "site-packages/a.py", "sitecustomize.py", "LICENSE.txt"):
        (library / name).parent.mkdir(parents=True, exist_ok=True)
        (library / name).write_text(f"# {name}\n" * 10_000)
    prelude.write_text(OLD_PYTHON.format(library=str(library)))
    with monkeypatch.context() as patch:
        patch.setenv("TEST_PRELUDE", str(prelude))
        small_run.finish(small_run.start(*TINY, "--tokens=2k"))
    assert small_run.finish(small_run.start("--tokens=4k"))["tokens_merged"] >= 4000

    [copy] = re.findall(r"(?s)```sh\n(mkdir old-library.*?)```", (ROOT / "docs/upgrading.md").read_text())
    subprocess.run(["bash", "-ec", copy.replace("/usr/lib/", "")], cwd=tmp_path, check=True)
    assert (
        "The local corpus has digest"
        in small_run.isles("up", small_run.run_dir, "--tokens=6k", f"--task.corpus={library}").stderr
    )
    summary = small_run.finish(small_run.start("--tokens=6k", f"--task.corpus={tmp_path / 'old-library'}"))
    assert (summary["tokens_merged"] >= 6000, summary["restarts"]) == (True, 0)
