"""The emulated GPU refuses what a GPU refuses, so that the other tests here can fail."""

import subprocess
import sys
from functools import partial

import pytest
import torch

from support.fork_server.plugin import IS_AVAILABLE

CHILD = """
import sys
is_forked = "torch" in sys.modules
import torch
print(is_forked, torch.cuda.device_count(), torch.cuda.mem_get_info()[1], torch.ones(4, device="cuda").sum().item())
"""


def test_devices_cannot_be_mixed():
    values = torch.ones(4, device="cuda")
    assert (values + values).tolist() == [2, 2, 2, 2]
    with pytest.raises(RuntimeError, match="same device"):
        values + torch.ones(4)
    with pytest.raises(TypeError, match="cuda"):
        values.numpy()


@pytest.mark.parametrize("kind", [torch.optim.AdamW, partial(torch.optim.SGD, momentum=0.9)], ids=["AdamW", "SGD"])
def test_a_fused_optimizer_refuses_moments_with_other_strides(kind):
    weight = torch.ones(2, 3, device="cuda").T.requires_grad_()
    weight.grad, optimizer = torch.ones_like(weight), kind([weight], fused=True)
    optimizer.step()
    optimizer.state[weight] = {key: value.contiguous() for key, value in optimizer.state[weight].items()}
    with pytest.raises(RuntimeError, match="strides"):
        optimizer.step()


def test_autocast_follows_the_rules_of_cuda():
    values = torch.ones(4, 4, device="cuda")
    with torch.autocast("cuda", torch.float16):
        product = values @ values
        assert (product.dtype, product.softmax(0).dtype) == (torch.float16, torch.float32)


def test_complex_gradients_are_conjugated():
    values = torch.tensor([1 + 2j], device="cuda", requires_grad=True)
    (values * torch.tensor([3 + 4j], device="cuda")).real.sum().backward()
    assert values.grad.tolist() == [3 - 4j]


def test_a_full_card_runs_out_of_memory(emulator):
    emulator.configure(capability="7.5", memory_bytes=510_000_000)
    assert torch.cuda.get_device_capability() == (7, 5)
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(10_000_000, device="cuda")


def test_a_child_is_forked_only_if_it_has_the_same_cards(emulator, monkeypatch, tmp_path):
    (script := tmp_path / "child.py").write_text(CHILD)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    emulator.configure()
    assert subprocess.check_output([sys.executable, script], text=True) == f"{IS_AVAILABLE} 2 {24 << 30} 4.0\n"
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert subprocess.check_output([sys.executable, script], text=True) == f"False 1 {24 << 30} 4.0\n"


def _use_stream(device):
    with torch.cuda.stream(torch.cuda.current_stream(device)):
        pass


CALLS = {
    "kernel": lambda device: torch.ones(1, device=device),
    "synchronize": torch.cuda.synchronize,
    "accelerator.synchronize": torch.accelerator.synchronize,
    "Stream": torch.cuda.Stream,
    "Stream.synchronize": lambda device: torch.cuda.current_stream(device).synchronize(),
    "record_event": lambda device: torch.cuda.current_stream(device).record_event(),
    "wait_event": lambda device: torch.cuda.current_stream(device).wait_event(torch.cuda.Event()),
    "mem_get_info": torch.cuda.mem_get_info,
    "memory_reserved": torch.cuda.memory_reserved,
    "get_device_name": torch.cuda.get_device_name,
    "get_rng_state": torch.cuda.get_rng_state,
}
CALLS_WITHOUT_DEVICE = {
    "empty_cache": torch.cuda.empty_cache,
    "Event.record": lambda: torch.cuda.Event().record(),
    "Event.wait": lambda: torch.cuda.Event().wait(),
    "pin_memory": lambda: torch.ones(1).pin_memory(),
    "is_bf16_supported": torch.cuda.is_bf16_supported,
    "initial_seed": torch.cuda.initial_seed,
}


@pytest.mark.parametrize("call", CALLS)
def test_a_call_touches_the_gpu_that_it_names_and_else_the_current_one(emulator, call):
    for device, index in (("cuda:1", 1), ("cuda", 0)):
        with torch.cuda.device(0), emulator.touching() as touched:
            CALLS[call](torch.device(device))
        assert touched.keys() == {index}


@pytest.mark.parametrize("call", CALLS_WITHOUT_DEVICE)
@pytest.mark.parametrize("index", [0, 1])
def test_a_call_that_takes_no_device_touches_the_current_gpu(emulator, call, index):
    with torch.cuda.device(index), emulator.touching() as touched:
        CALLS_WITHOUT_DEVICE[call]()
    assert touched.keys() == {index}


def test_leaving_a_stream_touches_the_former_gpu_but_leaving_a_device_does_not(emulator):
    with torch.cuda.device(0):
        with emulator.touching() as touched:
            _use_stream(1)
        assert touched.keys() == {0, 1}
        with emulator.touching() as touched, torch.cuda.device(1):
            _use_stream(1)
        assert (touched.keys(), torch.cuda.current_device()) == ({1}, 0)


def test_pinning_takes_the_context_of_any_gpu(emulator):
    with torch.cuda.device(0), emulator.touching() as touched:
        torch.ones(1, device="cuda:1")
        torch.ones(1).pin_memory()
    assert touched.keys() == {1}


def test_transfers_and_waits_are_counted(emulator):
    causes = []
    emulator.on_sync(causes.append)
    with emulator.counting() as counts:
        torch.ones(4).cuda().sum().item()
    assert (counts["bytes upload"], counts["sync"], counts["kernel aten::sum"]) == (16, 2, 1)
    assert causes == ["upload", "_local_scalar_dense"]
