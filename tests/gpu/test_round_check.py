"""A worker takes a small round on its GPU before it joins, and leaves the rounds to the host if that fails."""

from contextlib import closing

import pytest
import torch
from gpu.test_rounds import train
from integration.learner.conftest import make_cluster  # noqa: F401 - a fixture

from isles.proto.codec import torch_levels
from isles.proto.codec.factors import read_factors
from isles.proto.codec.torch_products import Products
from isles.workers.learner.devices import pinned
from isles.workers.learner.session import round_check
from support.rounds import make_model


@pytest.fixture(autouse=True)
def untried_card():
    round_check._fault.cache_clear()
    yield
    round_check._fault.cache_clear()


def lack_a_solver(monkeypatch, real=torch.linalg.cholesky_ex):
    def solve(gram):
        if gram.is_cuda:
            raise RuntimeError("CUSOLVER_STATUS_INTERNAL_ERROR\nand a long explanation")
        return real(gram)

    monkeypatch.setattr(torch.linalg, "cholesky_ex", solve)


def decode_wrongly(monkeypatch, real=torch_levels._levels):
    monkeypatch.setattr(torch_levels, "_levels", lambda *given: real(*given).clamp_max(1))


def multiply_wrongly(monkeypatch, real=Products.subtract_from):
    monkeypatch.setattr(Products, "subtract_from", lambda self, out, given: real(self, out, given + given.is_cuda))


def quantise_wrongly(monkeypatch, real=torch_levels._choose_scales):
    monkeypatch.setattr(torch_levels, "_choose_scales", lambda *given: real(*given) * 2)


def lose_the_flag(monkeypatch):
    monkeypatch.setattr(pinned, "_true", lambda device: torch.zeros(1, dtype=torch.uint8, device=device))


FAULTS = {
    lack_a_solver: "it raised RuntimeError: CUSOLVER_STATUS_INTERNAL_ERROR. The host",
    decode_wrongly: "has changed by itself",
    multiply_wrongly: "the weights differ from the CPU's",
    quantise_wrongly: "the deltas differ from the CPU's",
    lose_the_flag: "its copy to pinned memory has not arrived",
}


@pytest.mark.parametrize("inject_fault", FAULTS)
def test_a_faulty_gpu_falls_back_to_blocking_and_logs_why(inject_fault, make_cluster, monkeypatch):  # noqa: F811
    settings = {"is_deterministic": True, "codec_up": "step1.5", "codec_down": "step1.5"}
    expected, _ = train(make_cluster(**settings), "cpu")
    inject_fault(monkeypatch)
    found, log = train(make_cluster(**settings), "cuda")
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    (warning,) = (fields for _, event, fields in log.records if event == "device.blocking")
    assert FAULTS[inject_fault] in warning["text"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64], ids=str)
def test_a_sound_card_passes_under_any_settings_of_the_script_and_draws_no_random_number(dtype):
    model, states = make_model("cuda", [dtype]), (torch.get_rng_state(), torch.cuda.get_rng_state())
    torch.set_float32_matmul_precision("medium")
    try:
        with torch.inference_mode(), torch.autocast("cuda", torch.bfloat16), torch.device("cuda"):
            assert round_check.find_round_fault(model) == ""
    finally:
        torch.set_float32_matmul_precision("highest")
    assert all(map(torch.equal, states, (torch.get_rng_state(), torch.cuda.get_rng_state()), strict=True))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_the_last_trial_round_has_factors(dtype):
    with closing(round_check.RoundCheck(torch.device("cuda", 0), dtype, "on the GPU", round_check.SMALL)) as check:
        check.train()
    assert read_factors(check.payloads[-1], check.flat.num_values[0])[0]
