"""GPU selection and device events, with a mocked CUDA runtime."""

import pytest
import torch

from isles.proto.errors import ConfigError
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.devices.selection import choose_device, choose_rank_device, log_device


@pytest.fixture
def current(monkeypatch):
    """Pretend to have four GPUs, and record which ones are made current."""
    indices = []
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setattr(torch.cuda, "set_device", indices.append)
    monkeypatch.setattr("isles.workers.learner.devices.selection.check_kernels", lambda device: None)
    return indices


@pytest.mark.parametrize(("name", "rank", "index"), [("CUDA:1", "2", 1), ("cuda", "2", 2), ("Auto", "", 3)])
def test_an_index_overrides_local_rank_which_overrides_slurm(name, rank, index, current, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", rank)
    monkeypatch.setenv("SLURM_LOCALID", "3")
    assert choose_device(name) == torch.device("cuda", index)
    assert current == [index]


@pytest.mark.parametrize(("name", "words"), [("cuda:4", "last visible GPU is cuda:3"), ("cuda:x", "a GPU index")])
def test_a_wrong_index_is_rejected(name, words, current):
    with pytest.raises(ConfigError, match=words):
        choose_device(name)


@pytest.mark.parametrize(
    ("file", "library", "visible", "warnings"),
    [
        ("nvidia0", "", "0", ["gpu.unusable"]),
        ("dxg", "usr/lib/wsl/lib/libcuda.so.1", "0", ["gpu.unusable"]),
        ("dxg", "opt/rocm/lib/libhsa-runtime64.so.1", "0", ["gpu.unusable"]),
        ("dxg", "usr/lib/wsl/lib/libd3d12.so", "0", []),
        ("nvidia0", "", "", []),
        ("null", "usr/lib/wsl/lib/libcuda.so.1", "0", []),
    ],
)
def test_an_unusable_gpu_is_reported_unless_hidden(file, library, visible, warnings, tmp_path, monkeypatch):
    for path in (tmp_path / "dev" / file, tmp_path / library):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    monkeypatch.setattr("isles.workers.learner.devices.selection.DEVICE_FILES", tmp_path / "dev")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    logger = ListLogger()
    log_device(torch.device("cpu"), logger, precision="fp32")
    assert logger.events() == ["device.selected", *warnings]
    fields = logger.records[0][2]
    assert (fields["device"], fields["threads"], fields["precision"]) == ("cpu", torch.get_num_threads(), "fp32")


def test_every_rank_needs_a_gpu_of_its_own(current, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "3")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    assert choose_rank_device("auto") == torch.device("cuda", 3)
    with pytest.raises(ConfigError, match="cannot serve several ranks"):
        choose_rank_device("cuda:1")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "5")
    with pytest.raises(ConfigError, match="5 ranks need a GPU each"):
        choose_rank_device("auto")


@pytest.mark.parametrize(
    ("file", "is_built", "reason", "code", "words"),
    [
        ("nvidia0", True, "system not yet initialized", 13, "not yet initialized"),
        ("nvidia0", True, "driver is too old", 2, "too old.*Update the driver"),
        ("nvidia0", False, "", 2, "Install a build"),
        ("kfd", True, "no driver", 2, "Install a build"),
        ("null", True, "no driver", 2, "finds none"),
    ],
)
def test_a_missing_gpu_is_final_unless_it_may_return(file, is_built, reason, code, words, tmp_path, monkeypatch):
    def init():
        raise RuntimeError(reason)

    (tmp_path / file).touch()
    monkeypatch.setattr("isles.workers.learner.devices.selection.DEVICE_FILES", tmp_path)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "init", init)
    monkeypatch.setattr(torch.version, "hip", None)
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: is_built)
    with pytest.raises(ConfigError, match=words) as raised:
        choose_device("cuda")
    assert raised.value.exit_code == code
    assert choose_device("auto") == torch.device("cpu")
