"""The default workers of `isles up` follow the GPUs, whose number is mocked."""

import os
import sys
from types import SimpleNamespace

import pytest

from isles.ops.cli import main
from isles.ops.launcher import gpus
from isles.ops.launcher.demo import DEMO_VARIABLE
from isles.ops.launcher.launch import Launch, commands
from isles.ops.launcher.run_config import merge_with_stored, with_default_workers, with_derived
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import section_models
from isles.proto.config.loader import from_assignment, resolve
from isles.proto.run.record import Budget, RunRecord, SyncSettings


@pytest.fixture
def up(tmp_path, monkeypatch, capsys):
    """Run `isles up` until it would start processes, and return the workers, `run.learners` and standard error."""

    def run(num_gpus, line=""):
        launches = []

        def launch(self):
            launches.append(self.config.sections)
            self._begin()
            return 0

        monkeypatch.setattr(gpus, "count_gpus", lambda: num_gpus)
        monkeypatch.setattr(Launch, "run", launch)
        main.run(["up", f"--run-dir={tmp_path / 'run'}", *line.split()])
        error = capsys.readouterr().err
        return (launches[0]["up"].workers, launches[0]["run"].learners, error) if launches else error

    return run


@pytest.mark.parametrize(
    ("num_gpus", "line", "workers", "learners"),
    [
        (0, "", "us=2,eu=2", 4),
        (1, "", "1", 1),
        (8, "", "8", 8),
        (8, "--ranks=8 --parallel=fsdp", "1", 1),
        (5, "--ranks=2", "2", 2),
        (2, "--device=cuda", "2", 2),
        (8, "--device=cuda:3", "1", 1),
        (8, "--device=cpu", "us=2,eu=2", 4),
        (8, "--workers=3", "3", 3),
        (2, "--set=run.learners=9", "2", 9),
        (4, "--ranks=2 -- true", "2", 2),
        (1, "--workers=2 --set=worker.local-1.device=cpu", "2", 2),
    ],
)
def test_each_worker_gets_its_own_gpus(up, num_gpus, line, workers, learners):
    assert up(num_gpus, line) == (workers, learners, "")


@pytest.mark.parametrize(
    ("num_gpus", "line", "text"),
    [
        (2, "--workers=3", "2 workers share GPU 0 (local-0, local-2)"),
        (8, "--workers=2 --ranks=8", "--workers 1 "),
        (2, "--workers=2 --device=cuda:1", "2 workers share GPU 1"),
        (1, "--workers=2 -- true", "2 workers share GPU 0"),
        (1, "--require-learners=3", "3 workers share GPU 0"),
    ],
)
def test_workers_that_share_a_gpu_get_a_warning(up, num_gpus, line, text):
    assert text in up(num_gpus, line)[2]


@pytest.mark.parametrize(
    ("num_gpus", "line", "learners", "notice"),
    [
        (2, "", 2, "this machine's 2 GPUs stay idle, apart from validation; to train here too, add --workers 2"),
        (1, "--no-evaluator", 2, "this machine's GPU stays idle; to train here too, add --workers 1"),
        (2, "--workers=here=2", 4, ""),
        (2, "--device=cpu", 2, ""),
        (0, "", 2, ""),
    ],
)
def test_a_run_on_hosts_says_when_the_launchers_gpus_stay_idle(up, monkeypatch, num_gpus, line, learners, notice):
    for module in ("checks", "resolve"):
        monkeypatch.setattr(f"isles.ops.launcher.{module}.check_hosts", lambda *_: None)
    _, found, error = up(num_gpus, f"--hosts=there=gpu1/0,there=gpu1/1 {line}")
    assert (found, error.strip().removeprefix("workers: ")) == (learners, notice)


def test_a_setting_for_a_missing_worker_names_the_present_ones(up):
    assert "there is no worker eu-1; this run has local-0, local-1." in up(2, "--set=worker.eu-1.step_seconds=1")


def test_a_run_that_never_began_follows_corrected_ranks_unless_its_workers_were_chosen(up):
    assert up(4)[:2] == ("4", 4)
    assert up(4, "--ranks=2")[:2] == ("2", 2)
    assert up(4, "--workers=1")[:2] == ("1", 1)
    assert up(4, "--ranks=1")[:2] == ("1", 1)


@pytest.mark.parametrize(("gpus_before", "workers"), [(0, "us=2,eu=2"), (2, "2")])
def test_a_stored_run_keeps_its_workers(tmp_path, monkeypatch, gpus_before, workers):
    folder = RunFolder(tmp_path)
    monkeypatch.setattr(gpus, "count_gpus", lambda: gpus_before)
    folder.config.write_text(with_default_workers(resolve(section_models())).to_toml())
    monkeypatch.setattr(gpus, "count_gpus", lambda: 8)
    record = RunRecord(
        run="main", seed=1, sync=SyncSettings(), budget=Budget(rounds=9), manifest_digest="0" * 64, manifest="{}"
    )
    requested = with_derived(resolve(section_models(), flags=[from_assignment("up.ranks=2")]))
    assert with_default_workers(merge_with_stored(folder, requested, record)).sections["up"].workers == workers


@pytest.mark.parametrize(("driver_file", "visible"), [("absent", "0,1"), (".", ""), (".", "-1")])
def test_torch_is_not_imported_without_a_visible_gpu(tmp_path, monkeypatch, driver_file, visible):
    monkeypatch.setattr(gpus, "GPU_DRIVER_FILES", [tmp_path / driver_file])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setitem(sys.modules, "torch", None)
    assert gpus.count_gpus() == 0


def test_torch_counts_the_visible_gpus(tmp_path, monkeypatch):
    monkeypatch.setattr(gpus, "GPU_DRIVER_FILES", [tmp_path])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,99")
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    assert gpus.count_gpus() == 2


@pytest.mark.parametrize(("device", "workers"), [("auto", "us=2,eu=2"), ("cuda", "2")])
def test_unusable_gpus_count_only_for_workers_that_wait_for_them(tmp_path, monkeypatch, device, workers):
    monkeypatch.setattr(gpus, "GPU_DRIVER_FILES", [tmp_path])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    config = with_default_workers(resolve(section_models(), flags=[from_assignment(f"worker.device={device}")]))
    assert config.sections["up"].workers == workers
    assert not gpus.sharing_warning(config, {})
    assert gpus.visible_gpus() == ["0", "1"]


@pytest.mark.parametrize(
    ("num_gpus", "mode", "free", "reason"),
    [
        (0, "", "", ""),
        (1, "Default", "3700 MiB", ""),
        (1, "Default", "[N/A]", ""),
        (1, "Default", "2500 MiB", "has less than 3.5 GB free"),
        (2, "Default", "2500 MiB", ""),
        (1, "Exclusive_Process", "3700 MiB", "admits only one process"),
        (8, "Exclusive_Process", "3700 MiB", ""),
    ],
)
def test_make_demo_has_four_workers_on_any_machine(up, tmp_path, monkeypatch, num_gpus, mode, free, reason):
    program = tmp_path / "nvidia-smi"
    program.write_text(f'#!/bin/sh\ncase "$1" in *mode) echo "GPU-a, {mode}";; *free) echo "GPU-a, {free}";; esac\n')
    program.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv(DEMO_VARIABLE, "1")
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda _: SimpleNamespace(uuid="a", total_memory=4e9))
    assert up(num_gpus) == ("us=2,eu=2", 4, reason and f"the demo uses the CPU, because GPU 0 {reason}\n")
    stored = resolve(section_models(), file=RunFolder(tmp_path / "run").config).sections
    assert stored["worker"].device == stored["evaluator"].device == ("cpu" if reason else "auto")


@pytest.mark.parametrize("line", ["--workers=1", "--ranks=2", "--device=cuda:1"])
def test_make_demo_yields_to_its_flags_and_to_a_stored_run(up, monkeypatch, line):
    monkeypatch.setenv(DEMO_VARIABLE, "1")
    assert up(2, line) == up(2) == ("1", 1, "")


@pytest.mark.parametrize(("parallel", "is_offloaded"), [("ddp", False), ("fsdp", True)])
def test_the_evaluator_offloads_a_model_that_the_workers_shard(tmp_path, parallel, is_offloaded):
    config = resolve(section_models(), flags=[*map(from_assignment, ("up.ranks=2", f"up.parallel={parallel}"))])
    _, command = commands(RunFolder(tmp_path), config, State())["evaluator"]
    assert ("--offload" in command) == is_offloaded
