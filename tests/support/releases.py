"""Run the code of a release, and record what later versions must keep working.

    python -P tests/support/releases.py COMMIT

writes tests/compat/releases/COMMIT.tar.xz: the release's examples, a list of its names, flags, settings and events, and
a small run with a relay that it stopped half-way. The keys in that run protect nothing.
"""

import importlib
import inspect
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ARCHIVES = ROOT / "tests" / "compat" / "releases"
ISLES = [sys.executable, "-P", "-c", "from isles.ops.main import main; main()"]
PUBLIC = {
    "proto": "agreement clock codec digests errors logs manifest proofs route transport.interface transport.memory",
    "workers": "data.corpus data.shards gpt_task learner models.gpt schedule task",
}
RUN = (
    "up --run-dir=run --workers=us=2 --relays --keep-tape --tokens=6000 --step-seconds=0.05 --task.corpus=corpus "
    "--task.layers=1 --task.width=8 --task.heads=1 --task.context=8 --sync.interval-steps=8 --sync.num-fragments=2"
)


def check_out(commit, folder):
    """Unpack a commit as the package `isles` below `folder`; return an environment that imports it."""
    packed = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(folder / "isles", filter="data")
    (folder / "isles" / "__init__.py").touch()
    return {**os.environ, "PYTHONPATH": str(folder)}


def parameter_names(value):
    with suppress(TypeError, ValueError):
        return [*inspect.signature(value).parameters]
    return []


def command_flags(command, words=()):
    flags = [flag for option in command.params for flag in (*option.opts, *option.secondary_opts) if flag[0] == "-"]
    yield " ".join(words), flags
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from command_flags(command.get_command(None, name), (*words, name))


def describe_interface():
    """List what the imported version of isles offers."""
    names = {}
    for path in (f"isles.{package}.{name}" for package, modules in PUBLIC.items() for name in modules.split()):
        module = importlib.import_module(path)
        for name, value in vars(module).items():
            if name[0] != "_" and getattr(value, "__module__", "").startswith(path):
                names[f"{path}:{name}"] = parameter_names(value)
                members = [one for one in vars(value) if one[0] != "_"] if inspect.isclass(value) else []
                names |= {f"{path}:{name}.{one}": parameter_names(getattr(value, one)) for one in members}
    sections = importlib.import_module("isles.ops.settings").section_models()
    return {
        "names": names,
        "flags": dict(command_flags(importlib.import_module("isles.ops.main").isles)),
        "settings": {name: list(model.model_fields) for name, model in sections.items()},
        "events": dict(importlib.import_module("isles.proto.events").EVENTS),
    }


def record(commit, folder):
    environment = check_out(commit, folder)
    (folder / "isles" / "examples").rename(folder / "examples")
    (folder / "interface.json").write_bytes(subprocess.check_output([sys.executable, "-P", __file__], env=environment))
    (folder / "corpus").mkdir()
    (folder / "corpus" / "lines.txt").write_text("".join(f"line {number} of the corpus\n" for number in range(600)))
    log = folder / "run" / "logs" / "broker.jsonl"
    with subprocess.Popen([*ISLES, *RUN.split()], cwd=folder, env=environment) as process:
        while process.poll() is None and (not log.exists() or log.read_text().count("round.committed") < 8):
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.05)
        process.terminate()
    with tarfile.open(ARCHIVES / f"{commit}.tar.xz", "w:xz") as archive:
        for name in ("corpus", "examples", "interface.json", "run"):
            archive.add(folder / name, name)


if __name__ == "__main__":
    if sys.argv[1:]:
        with tempfile.TemporaryDirectory() as temporary:
            record(sys.argv[1], Path(temporary))
    else:
        json.dump(describe_interface(), sys.stdout)
