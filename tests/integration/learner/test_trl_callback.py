"""The callback in TRL's preference and online trainers, compared with the same scripts without isles."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

from isles import Budget
from isles.proto.errors import ManifestMismatchError
from support.wait import WAIT_SECONDS

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:::(torch|transformers|accelerate|trl|peft|datasets|multiprocess).*"),
    pytest.mark.filterwarnings("ignore:.*not the final one"),
]


@pytest.fixture
def scripts(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the frameworks set variables
    from support import trl_scripts

    return trl_scripts


@pytest.fixture
def cluster(make_cluster):
    return make_cluster()


@pytest.fixture
def grpo(scripts, tmp_path):
    return partial(scripts.GrpoScript, tmp_path)


@pytest.fixture(params=["grpo", "dpo"])
def script(request, scripts, tmp_path):
    return partial(scripts.GrpoScript if request.param == "grpo" else scripts.DpoScript, tmp_path)


@pytest.mark.parametrize(
    "arguments",
    [
        {"gradient_accumulation_steps": 2, "dataloader_num_workers": 1},
        {"steps_per_generation": 2, "num_iterations": 2},
        {"steps_per_generation": 2, "gradient_accumulation_steps": 3},
    ],
    ids=str,
)
@pytest.mark.in_ci("{'steps_per_generation': 2, 'num_iterations': 2}")
def test_one_grpo_learner_takes_the_steps_and_rates_of_the_script(grpo, cluster, arguments):
    alone, joined = (grpo(one, size=12).train(num_train_epochs=2, **arguments) for one in (None, cluster))
    assert joined.rates == alone.rates
    assert [*map(len, joined.generated)] == [*map(len, alone.generated)]
    assert sorted(joined.prompts[:12]) == sorted(joined.prompts[12:]) == list(range(12))
    assert joined.learner.tokens == joined.learner.record.budget.tokens == 96 * arguments.get("num_iterations", 1)


def test_prompts_whose_completions_were_not_all_trained_on_go_to_the_next_learner(grpo, cluster):
    first = grpo(cluster, stop_at=3).train(steps_per_generation=2)
    second = grpo(cluster, "eu-0").train(steps_per_generation=2)
    assert len(first.prompts) == 8
    assert sorted(first.prompts[:4] + second.prompts) == list(range(24))


def test_two_learners_train_on_different_prompts_against_one_reference(script, scripts, cluster, tmp_path):
    both_train, is_training = threading.Barrier(2, timeout=WAIT_SECONDS), threading.Event()
    pair = [script(cluster, name, size=64) for name in ("us-0", "eu-0")]

    def meet(args, state, control, **_):
        is_training.set()
        if state.global_step < 6:
            both_train.wait()

    for one in pair:
        one.on_step_begin = meet
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(pair[0].train, max_steps=14, beta=0.1)
        assert is_training.wait(WAIT_SECONDS)
        pool.submit(pair[1].train, max_steps=14, beta=0.1).result()
        first.result()
    prompts = pair[0].prompts + pair[1].prompts
    assert len(set(prompts)) == len(prompts) >= 28
    base, final = scripts.make_model(tmp_path).state_dict(), cluster.parameters(pair[0].learner.record).tensors()
    assert not torch.equal(final["lm_head.weight"], base["lm_head.weight"])
    for one in pair:
        assert one.learner.is_finished
        assert min(one.learner.versions.values()) > 1
        torch.testing.assert_close(one.model.state_dict(), final, rtol=0, atol=0)
        torch.testing.assert_close(one.trainer.ref_model.state_dict(), base, rtol=0, atol=0)


@pytest.mark.in_ci("dpo")
def test_a_late_lora_learner_saves_the_final_adapter(script, cluster):
    from peft import LoraConfig

    lora = partial(LoraConfig, r=2, target_modules=["v_proj"])
    first = script(cluster, stop_at=5, peft_config=lora()).train(beta=0.1)
    second = script(cluster, "eu-0", peft_config=lora()).train(beta=0.1)
    assert sorted(first.prompts + second.prompts) == list(range(24))
    second.trainer.save_model()
    final = cluster.parameters(second.learner.record).tensors()
    final = {name.replace(".default", ""): value for name, value in final.items()}
    assert all(value.any() for value in final.values())
    torch.testing.assert_close(load_file(second.folder / "adapter_model.safetensors"), final, rtol=0, atol=0)


@pytest.mark.parametrize("is_private", [False, True])
def test_generated_tokens_are_shared_by_the_steps_that_train_on_them(grpo, cluster, is_private):
    joined = grpo(cluster, budget=Budget(tokens=150), private_data=is_private)
    joined.train(steps_per_generation=2, num_iterations=2)
    for generation in range(2):
        steps, completions = joined.tokens[4 * generation :][:4], joined.completions[16 * generation :][:16]
        assert sum(steps) == sum(1 + len(ids) for ids in completions)
        assert max(steps) - min(steps) <= 1
    assert joined.learner.is_finished


def test_dpo_counts_both_answers_without_padding(scripts, cluster, tmp_path):
    joined = scripts.DpoScript(tmp_path, cluster, budget=Budget(tokens=42)).train(precompute_ref_log_probs=True)
    assert joined.tokens == 3 * [2 * (3 + 4)]


def test_only_one_worker_may_move_its_reference_model(grpo, cluster):
    for _ in range(2):
        assert grpo(cluster, stop_at=1).train(beta=0.1, sync_ref_model=True).rates
    with pytest.raises(ManifestMismatchError, match=r"sync_ref_model, and in run .* that is us-0.*=False"):
        grpo(cluster, "eu-0").train(beta=0.1, sync_ref_model=True)


@pytest.mark.parametrize("is_precomputed", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_the_reference_model_may_differ_only_in_its_type(scripts, cluster, tmp_path, is_precomputed):
    def train(name, change):
        script = scripts.DpoScript(tmp_path, cluster, name, stop_at=1)
        change(script.model.lm_head.weight.data)
        script.model.save_pretrained(script.folder / "base")
        return script.train(precompute_ref_log_probs=is_precomputed)

    train("us-0", lambda _: None)
    assert train("us-1", lambda weight: weight.copy_(weight.bfloat16())).rates
    with pytest.raises(ManifestMismatchError, match="reference model has other weights"):
        train("eu-0", lambda weight: weight.add_(1e-3))


@pytest.mark.parametrize("target_rank", [2, 4])
def test_only_one_worker_may_prune_an_adapter(cluster, target_rank):
    from peft import AdaLoraConfig, get_peft_model

    def join(name):
        torch.manual_seed(0)
        config = AdaLoraConfig(init_r=4, target_r=target_rank, target_modules=["0"], total_step=9)
        with cluster.make(name, model=get_peft_model(torch.nn.Sequential(torch.nn.Linear(4, 1)), config)) as toy:
            toy.learner.drain(0)

    join("us-0")
    join("us-0")
    with pytest.raises(ManifestMismatchError, match=r"AdaLoRA.*init_r") if target_rank < 4 else nullcontext():
        join("eu-0")
