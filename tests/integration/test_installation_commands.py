"""Each installation command of the README and the guides works as written in an empty environment.

The smallest job of its page follows, with a tiny model. `make setup` is left out, because CI itself begins with it.
"""

import json
import os
import pwd
import re
import shlex
import shutil
import subprocess
import tempfile
import urllib.request
import venv
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.manual import ROOT, block_with
from support.ports import free_address, free_ports
from support.servers import find_program
from support.wait import WAIT_SECONDS, until

PINNED = "pip install -c constraints.txt"
PYTHON = "3.15"
TINY_GPT = "--workers=1 --tokens=5k --task.layers=1 --task.width=16 --no-evaluator"


class Clone:
    """A copy of the project with its own environment, as a reader has it."""

    def __init__(self, folder, request):
        self.folder, self.fixture = folder, request.getfixturevalue
        for name in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)

    def options(self):
        inherited = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "MAKEFLAGS")}
        own = {"PATH": f"{self.folder}/.venv/bin:{os.environ['PATH']}", "PIP_COMPILE": "false", "WANDB_MODE": "offline"}
        return {"cwd": self.folder, "env": inherited | own, "stdin": subprocess.DEVNULL, "text": True}

    def run(self, command):
        done = subprocess.run(shlex.split(command), capture_output=True, check=False, **self.options())
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    @contextmanager
    def serving(self, command):
        with subprocess.Popen(shlex.split(command), **self.options()) as process:
            try:
                yield process
            finally:
                process.terminate()

    def train(self, flags):
        summary = json.loads(self.run(f"isles up runs/job --json --port=0 {flags}"))
        assert (summary["status"], summary["restarts"]) == ("finished", 0)
        assert summary["tokens_merged"] > 0

    def finished_run(self):
        """Return a run that the tests' own environment has trained, since this one has no torch."""
        run = self.fixture("small_run")
        run.finish(run.start(*TINY_GPT.split()))
        return run.run_dir


def demo(clone):
    clone.train(f"{TINY_GPT} --dashboard")


def other_build(clone):
    clone.run(f"{PINNED} '.[train]'")
    assert "+cpu" in clone.run("pip freeze")
    clone.train(TINY_GPT)


def fine_tune(clone, flags=""):
    model = clone.fixture("tiny_model")(max_position_embeddings=512)
    clone.train(f"--model={model} --data=examples/chats.jsonl --lora-rank=8 --workers=1 --no-evaluator {flags}")
    clone.run("isles export runs/job --merge --output=merged")
    assert (clone.folder / "merged/model.safetensors").is_file()


def four_bits(clone):
    fine_tune(clone, "--load-in-4bit")


def own_loop(clone):
    clone.train("--workers=2 --tokens=50k -- python examples/own_loop.py")
    clone.run("pip install -r examples/recommender/requirements.txt")
    clone.train("--workers=1 --tokens=50k -- python examples/recommender/train.py")


def trl(clone):
    clone.train("--workers=1 -- python examples/trl_sft.py")


def opacus(clone):
    clone.train("--workers=1 -- python examples/differential_privacy.py")


def metrics(port):
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=WAIT_SECONDS) as reply:
            return reply.read().decode()
    except OSError:
        return ""


def dashboard(clone):
    [port] = free_ports(1)
    with clone.serving(f"isles dashboard {clone.finished_run()} --port={port}") as process:
        assert "isles" in until(lambda: metrics(port), "the metrics", [process])


def exporters(clone):
    flags = f"--port={free_ports(1)[0]} --tensorboard=board --wandb=team/project"
    with clone.serving(f"isles dashboard {clone.finished_run()} {flags}") as process:
        for pattern in ("board/**/*tfevents*", "wandb/**/*.wandb"):
            until(lambda pattern=pattern: list(clone.folder.glob(pattern)), pattern, [process])


def cluster(clone):
    s3, port = clone.fixture("s3"), free_address().control_port
    index, blobs = clone.fixture("postgres").url(), s3.url()
    with clone.serving(f"isles broker --index={index} --blobs={blobs} --port={port}") as broker:
        run = clone.fixture("small_run")
        worker = run.spawn("worker", f"--broker=127.0.0.1:{port}", "--id=us-0", *run.task)
        status = ("status", f"--broker=127.0.0.1:{port}")
        until(lambda: "us-0" in run.isles(*status).stdout and len(s3.keys(blobs)) > 2, "version 0", [broker, worker])


def torchtitan(clone):
    _, write_inputs, train = block_with("docs/guides/torchtitan.md", "pip install")
    clone.run(write_inputs)
    on_cpu = train.replace("-m isles.torchtitan", "tests/support/torchtitan_cpu.py isles.torchtitan")
    smaller = "--training.steps=20 --training.seq_len=32 --training.local_batch_size=2"
    clone.run(f"{on_cpu} {smaller} --training.mixed_precision_param=float32 --training.disable_cuda_graphs")
    logs = "".join(path.read_text() for path in clone.folder.glob("runs/llama/logs/*.err"))
    losses = [float(loss) for loss in re.findall(r"loss: +([\d.]+)", logs)]
    assert min(losses) < max(losses) - 1
    assert list(clone.folder.glob("outputs/us-0/checkpoint/step-*/.metadata"))


JOBS = {
    "make install": demo,
    "make install TORCH_SOURCE=https://download.pytorch.org/whl/cpu": demo,
    "pip install torch==2.16.0 --index-url https://download.pytorch.org/whl/cpu": other_build,
    f"{PINNED} -e '.[hf]'": fine_tune,
    f"{PINNED} -e '.[bitsandbytes]'": four_bits,
    "pip install -e '.[train]'": own_loop,
    "pip install -e '.[trl]'": trl,
    "pip install -e '.[opacus]'": opacus,
    f"{PINNED} -e '.[dashboard]'": dashboard,
    f"{PINNED} -e '.[tensorboard,wandb]'": exporters,
    f"{PINNED} -e '.[cluster]'": cluster,
    "pip install -e '.[train]' 'tokenizers<1' torchtitan==0.3.0": torchtitan,
}


def test_every_installation_command_has_a_job():
    pages = [ROOT / name for name in ("README.md", "docs/README.md", "docs/tutorial.md")]
    text = "\n".join(path.read_text(encoding="utf-8") for path in (*pages, *ROOT.glob("docs/guides/*.md")))
    commands = re.findall(r"(?<!RUN )(?:pip|make) install[^`#\n]*", text)  # a Dockerfile's line needs an image
    assert {one.rstrip() for one in commands} == set(JOBS)


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("command", JOBS)
def test_a_command_installs_what_the_job_of_its_page_needs(tmp_path, request, command):
    clone = Clone(tmp_path / "isles", request)
    try:
        if command.startswith("pip"):
            venv.create(clone.folder / ".venv", symlinks=True, with_pip=True)
        clone.run(command)
        JOBS[command](clone)
    finally:
        shutil.rmtree(clone.folder / ".venv", ignore_errors=True)  # up to 6 GB each


@pytest.mark.soak
@pytest.mark.timeout(7200)
def test_the_readmes_commands_pass_for_an_ordinary_user():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as home:  # only root could enter root's tmp_path
        clone, python = Path(home, "my projects/isles"), f"{home}/python"
        subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", ROOT, clone], check=True)
        conda = ["--yes", "--quiet", "--override-channels", "--channel=conda-forge", f"python={PYTHON}"]
        subprocess.run([find_program("micromamba"), "create", f"--prefix={python}", *conda], check=True)
        passed = ("PIP_", "SSL_", "TORCH_SOURCE", "TEST_TIME_SCALE")
        environment = {name: value for name, value in os.environ.items() if name.startswith(passed)}
        environment |= {"HOME": home, "LANG": "C.UTF-8", "PATH": f"{python}/bin:{os.defpath}"}
        options = {"cwd": clone, "env": environment, "stdin": subprocess.DEVNULL}
        if os.geteuid() == 0:
            user = pwd.getpwnam("nobody")
            options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            for path in (Path(home), clone.parent, clone, *clone.rglob("*")):
                os.lchown(path, user.pw_uid, user.pw_gid)
        subprocess.run(["make", "demo"], check=True, **options)
        assert (clone / f".venv/lib/python{PYTHON}").is_dir()
        assert json.loads((clone / "runs/demo/summary.json").read_text())["status"] == "finished"
        subprocess.run(["make", "test"], check=True, **options)
