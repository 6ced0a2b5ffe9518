"""Real torchtitan jobs as learners. Its pins conflict with the `hf` extra, so it gets an environment of its own."""

import json
import os
import random
import re
import subprocess
import sys
import sysconfig
import venv
from collections import Counter
from contextlib import closing
from importlib.machinery import ModuleSpec
from importlib.metadata import version
from importlib.util import module_from_spec
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from isles import torchtitan as entry_point
from isles.brokers.core import ledger
from isles.brokers.store.store import Store
from isles.proto.run.decay import unpack_decay
from isles.proto.run.manifest import Manifest
from support.ports import free_address, free_ports
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.timeout(1200), pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

RUNNER = Path(__file__).parents[1] / "support" / "torchtitan_cpu.py"
START = 127
"""The token that begins a document. The next two hold its number."""


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("torchtitan")
    venv.create(folder, symlinks=True)
    borrow = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"
    (next(folder.glob("lib/*/site-packages")) / "borrowed.pth").write_text(borrow)
    pip = (sys.executable, "-m", "pip", "--python", folder / "bin/python", "install", "--quiet", "--no-warn-conflicts")
    subprocess.run([*pip, "--no-compile", "torchtitan==0.3.0", f"torch=={version('torch')}"], check=True)
    return folder / "bin/python"


class Jobs:
    """A folder with numbered documents in which each word has two possible successors."""

    def __init__(self, python, run):
        from tokenizers import Tokenizer, models, pre_tokenizers

        self.python, self.run, self.folder = python, run, run.run_dir.parent
        for name in ("data", "tokenizer"):
            (self.folder / name).mkdir()
        tokenizer = Tokenizer(models.WordLevel({str(word): word for word in range(START + 1)}, unk_token="0"))
        tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
        tokenizer.save(str(self.folder / "tokenizer/tokenizer.json"))
        generator = random.Random(1)
        for number in range(9000):
            words = [START, *divmod(number, 100)]
            for _ in range(generator.randrange(10, 90)):
                words.append((7 * words[-1] + generator.choice((1, 30))) % 100)
            name = f"train-{number % 9}" if number % 9 else "validation"
            with (self.folder / "data" / f"{name}.jsonl").open("a") as file:
                print(json.dumps({"text": " ".join(map(str, words))}), file=file)

    def command(self, entry, *flags):
        return [RUNNER, entry, "--module=torchtitan_cpu", "--config=tiny", *flags]

    def up(self, num_workers, *flags):
        own = (f"--workers={num_workers}", "--ranks=2", f"--port={free_address().control_port}")
        job = self.command("isles.torchtitan", *flags)
        return self.run.spawn("up", self.run.run_dir, *own, "--", self.python, *job)

    def alone(self, name, *flags):
        torchrun = ("-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_ports(1)[0]}")
        command = [self.python, *torchrun, *self.command("torchtitan.train", f"--dump_folder={name}", *flags)]
        return subprocess.check_output(command, cwd=self.folder, text=True, timeout=WAIT_SECONDS)

    def log(self, worker):
        return "".join(path.read_text() for path in (self.run.run_dir / "logs").glob(f"{worker}*.err"))

    def steps(self, worker, rank=0):
        return [*map(json.loads, (self.folder / "steps" / f"{worker}-{rank}.jsonl").read_text().splitlines())]

    def documents(self, worker, rank):
        found = []
        for step in self.steps(worker, rank):
            tokens = step["inputs"]
            found += [tuple(tokens[at + 1 : at + 3]) for at, token in enumerate(tokens[:-2]) if token == START]
        return found

    def check_decay(self, worker):
        """The worker's last contributions report a weight decay for every tensor."""
        with closing(Store.open(self.run.run_dir / "store")) as store:
            manifest = Manifest.from_text(ledger.run_record(store.index).manifest)
            for fragment in range(manifest.num_parameter_fragments):
                report = store.index.row(worker, fragment).contribution.decay
                assert all(unpack_decay(report, len(manifest.slices(fragment))))

    def check_last_checkpoints(self, *workers):
        """Compare torchtitan's last checkpoints with the global model, bit for bit."""
        from torch.distributed import checkpoint

        exported = self.run.isles("export", self.run.run_dir, "--output=global.safetensors")
        assert exported.returncode == 0, exported.stderr
        expected = load_file(self.folder / "global.safetensors")
        for name in [name for name in expected if "wqkv" in name]:  # torchtitan splits these when it saves
            parts = expected.pop(name).view(2, 3, 16, 32).unbind(1)
            for key, part in zip(("wq", "wk", "wv"), parts, strict=True):
                expected[name.replace("wqkv", key)] = part.reshape(32, 32)
        assert len(expected) == 3 + 4 * 9
        for worker in workers:
            folders = (self.folder / "outputs" / worker / "checkpoint").iterdir()
            saved = {name: torch.zeros_like(tensor) for name, tensor in expected.items()}
            checkpoint.load(saved, checkpoint_id=max(folders, key=lambda path: int(path.name.removeprefix("step-"))))
            torch.testing.assert_close(saved, expected, rtol=0, atol=0)


@pytest.fixture
def jobs(python, small_run, tmp_path, monkeypatch):
    for name, value in {"HF_HUB_OFFLINE": "1", "HF_HOME": tmp_path / "hf", "GLOO_SOCKET_IFNAME": "lo"}.items():
        monkeypatch.setenv(name, os.fspath(value))
    return Jobs(python, small_run)


def validation_losses(log):
    return [float(loss) for loss in re.findall(r"validate step: +\d+ +loss: +([\d.]+)", log)]


@pytest.mark.long
def test_a_sharded_job_learns_and_saves_the_global_model(jobs):
    # At a rate near 0, a value of a norm often ends on its anchor by chance, so that norm reports no decay.
    flags = ("--training.steps=20", "--validator.steps=1", "--lr_scheduler.min_lr_factor=1")
    summary = jobs.run.finish(jobs.up("us=1", *flags))
    assert summary["tokens_merged"] == 20 * 16 * 32
    first, *_, last = validation_losses(jobs.log("us-0"))
    assert last < first - 0.2
    jobs.check_decay("us-0")
    jobs.check_last_checkpoints("us-0")


@pytest.mark.soak
def test_two_workers_of_two_ranks_survive_a_kill_and_learn_as_torchtitan_alone_does(jobs, monkeypatch):
    monkeypatch.setenv("SIGNAL_AT", "us-0,55,SIGKILL")
    flags, workers = ("--training.steps=300", "--checkpoint.last_save_model_only"), ("us-0", "eu-0")
    summary = jobs.run.finish(jobs.up("us=1,eu=1", *flags))
    assert (summary["status"], summary["restarts"]) == ("finished", 1)
    assert 1 <= summary["tokens_merged"] / (300 * 16 * 32) < 1.05
    jobs.check_last_checkpoints(*workers)
    steps = jobs.steps("us-0", 1)
    assert [step["step"] for step in steps[54:56]] == [55, 51]
    assert steps[55]["rate"] < 3e-3  # the decay begins at step 60 of the run
    assert all(step["is_sharded"] for step in steps)
    counts = Counter(number for worker in workers for rank in (0, 1) for number in jobs.documents(worker, rank))
    assert len(counts) > 0.95 * counts.total()  # only what the killed worker had not submitted is repeated

    first, *_, alone = validation_losses(jobs.alone("alone", *flags))
    on_all_ranks = ("--training.steps=150", "--training.local_batch_size=16", "--validator.freq=150")
    parallel = validation_losses(jobs.alone("parallel", *on_all_ranks))[-1]
    [together] = {validation_losses(jobs.log(worker))[-1] for worker in workers}
    sys.stdout.write(f"loss {first} -> {alone} alone, {parallel} data parallel, {together} with isles\n")
    assert first - together > 0.95 * (first - alone) > 2
    assert together < 1.03 * parallel


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "backend"), [("tensor", "full_dtensor"), ("pipeline", "spmd_types")])
def test_ranks_that_share_a_batch_read_the_same_text_and_count_it_once(jobs, kind, backend):
    flags = (f"--parallelism.{kind}_parallel_degree=2", "--training.steps=6", "--validator.no-enable")
    flags += (f"--parallelism.spmd_backend={backend}", "--training.global_batch_size=16")
    summary = jobs.run.finish(jobs.up("us=1", *flags))
    assert summary["tokens_merged"] == 6 * 16 * 32
    assert jobs.documents("us-0", 0) == jobs.documents("us-0", 1)
    jobs.check_decay("us-0")
    jobs.check_last_checkpoints("us-0")


@pytest.mark.soak
def test_sigterm_saves_a_checkpoint_and_the_restart_keeps_the_schedule_and_repeats_no_text(jobs, monkeypatch):
    monkeypatch.setenv("SIGNAL_AT", "us-0,4,SIGTERM")
    map_style = ("--dataloader.dataset=c4_test", "--dataloader.dataset_path=./data")
    jobs.run.finish(jobs.up("us=1", *map_style, "--checkpoint.async_mode=async", "activation-checkpoint:selective"))
    steps = jobs.steps("us-0")
    assert "Training starts at step 5" in jobs.log("us-0")
    assert [step["rate"] / 3e-3 * 8 for step in steps] == pytest.approx([4, 8, 8, 7, 6, 5, 4, 3, 2, 1])
    documents = jobs.documents("us-0", 0) + jobs.documents("us-0", 1)
    assert len(set(documents)) == len(documents)
    jobs.check_last_checkpoints("us-0")


@pytest.mark.soak
def test_context_parallelism_is_refused_before_the_model_is_built(jobs):
    command = [jobs.python, *jobs.command("isles.torchtitan", "--parallelism.context_parallel_degree=2")]
    result = subprocess.run(command, cwd=jobs.folder, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    assert result.returncode == 2
    assert "does not support context parallelism" in result.stderr


def test_the_entry_point_says_how_to_install_torchtitan(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "torchtitan", None)
    assert entry_point.main() == 2
    assert "pip install torchtitan" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("release", "tokenizers", "cause"),
    [
        ("0.4.0", "0.23.3", "has version 0.4.0"),
        ("0.3.0", "1.0.1", "cannot use tokenizers 1.0.1"),
        ("0.3.0", "0.23.3", "No module named 'torchtitan.config'"),  # a newer clone reports the installed version
    ],
)
def test_a_release_that_cannot_work_is_refused_by_name(monkeypatch, capsys, tmp_path, release, tokenizers, cause):
    package = module_from_spec(ModuleSpec("torchtitan", None))
    package.__version__, package.__path__ = release, [str(tmp_path)]
    monkeypatch.setitem(sys.modules, "torchtitan", package)
    monkeypatch.setitem(vars(entry_point), "torchtitan", package)
    monkeypatch.setattr(entry_point, "version", lambda _: tokenizers)
    assert entry_point.main() == 2
    error = capsys.readouterr().err
    assert cause in error
    assert "torchtitan==0.3.0" in error
