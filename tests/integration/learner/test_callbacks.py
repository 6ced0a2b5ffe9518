"""The callbacks in the real trainers, compared with the same scripts without isles."""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

import pytest
import torch
from integration.learner.test_after_rollback import roll_back
from integration.learner.test_epochs import flush_until
from safetensors.torch import load_file
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, WeightedRandomSampler

from isles import Budget, SyncSettings
from isles.proto.errors import BrokerLostError, ConfigError, ManifestMismatchError, UsageError
from isles.proto.messages import AskStatus, LowerBudget, RaiseBudget
from isles.proto.observability.logs import ListLogger
from support.ports import free_address
from support.speed import python_path
from support.wait import WAIT_SECONDS

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:::(lightning|torch|transformers|accelerate|multiprocessing).*"),
]
DETERMINISTIC = {"is_deterministic": True, "overlap_steps": 2.0}


@contextmanager
def warns(text):
    """Unlike `pytest.warns`, keep the filters for the frameworks' own warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", message=f".*{text}")
        yield
    assert any(text in str(one.message) for one in caught)


leaves_early = partial(warns, "not the final one")


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


@pytest.fixture
def scripts(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the frameworks set variables
    from support import framework_scripts

    return framework_scripts


@pytest.fixture(params=["transformers", "lightning"])
def script(request, scripts, tmp_path):
    return partial(scripts.LightningScript if request.param == "lightning" else scripts.TransformersScript, tmp_path)


@pytest.mark.parametrize("is_deterministic", [False, pytest.param(True, marks=pytest.mark.soak)])
@pytest.mark.parametrize("limits", [{"epochs": 2, "accumulation": 3, "workers": 1}, {"steps": 17}], ids=str)
def test_one_learner_takes_the_steps_and_rates_of_the_script(script, make_cluster, limits, is_deterministic):
    cluster = make_cluster(**DETERMINISTIC) if is_deterministic else make_cluster()
    alone, joined = script(None).train(**limits), script(cluster).train(**limits)
    seen = joined.net.seen
    assert joined.rates == alone.rates
    assert len(seen) == len(alone.net.seen)
    assert sorted(seen[:50]) == list(range(50))
    assert len(set(seen[50:])) == len(seen[50:])
    assert joined.learner.tokens == joined.learner.record.budget.tokens == 3 * len(seen)
    assert joined.learner.is_finished


class Collator:
    def __init__(self, words):
        from tokenizers import Tokenizer, models
        from transformers import PreTrainedTokenizerFast

        inner = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "a"))
        self.tokenizer = PreTrainedTokenizerFast(tokenizer_object=inner)

    def __call__(self, rows):
        return torch.utils.data.default_collate(rows)


@pytest.mark.filterwarnings("ignore:.*already finished")
def test_a_script_of_another_length_is_warned(script, make_cluster):
    cluster, log = make_cluster(), ListLogger()
    first = script(cluster, log=log).train(steps=4)
    assert first.learner.record.fingerprints["warm-up"].endswith(" of 4 steps")
    script(cluster, "eu-0", log=log).train(steps=2)
    [text] = [fields["text"] for _, event, fields in log.records if event == "script.differs"]
    assert "its length is 8 examples, not 16 examples" in text


def test_other_token_ids_and_other_rows_are_refused(script, scripts, make_cluster):
    cluster, log, rows = make_cluster(), ListLogger(), scripts.make_rows(50)
    script(cluster, log=log).train(steps=2, collate=Collator("ab"))
    with pytest.raises(ManifestMismatchError, match="other token IDs"):
        script(cluster, "eu-0").train(collate=Collator("ba"))
    assert "data.differs" not in log.events()
    cluster.ask(RaiseBudget(budget=Budget(tokens=48)))
    with pytest.raises(ManifestMismatchError, match="seed to any split"):
        script(cluster, "eu-0", rows=rows[::-1], log=log).train(collate=Collator("ab"))
    assert cluster.status().totals.tokens_merged == 24


def test_a_late_learner_continues_the_data_and_the_schedule(script, make_cluster):
    cluster, alone = make_cluster(), script(None, size=80).train()
    with leaves_early():
        first = script(cluster, size=80, stop_at=7).train(workers=1)
    second = script(cluster, "eu-0", size=80).train()
    assert sorted(first.net.seen + second.net.seen) == list(range(80))
    assert first.rates + second.rates == alone.rates
    assert second.learner.is_finished
    for options in ({}, {"private_data": True, "budget": None}):
        with warns("already finished"):
            late = script(cluster, "ap-0", size=80, scheduler=lr_scheduler.ConstantLR, **options).train()
        assert late.learner.num_steps == 0
        assert torch.equal(late.net.layers[0].weight, final_weight(cluster, late))


@pytest.mark.parametrize("is_live", [True, False], ids=["live", "resumed"])
@pytest.mark.in_ci("transformers-resumed", "lightning-live")
def test_the_schedule_goes_back_with_a_rollback_and_the_data_goes_on(script, make_cluster, is_live):
    cluster, alone = make_cluster(), script(None, size=80).train()
    with leaves_early():
        first = script(cluster, size=80, stop_at=7).train()
    second = script(cluster, size=80)

    def roll_back_once(*_):
        if not second.learner.record.rollbacks:
            roll_back(cluster)
            flush_until(second.learner, lambda: second.learner.record.rollbacks)

    if is_live:
        second.net.register_forward_pre_hook(roll_back_once)
        assert second.train().rates[1:] == alone.rates[1:]
        assert second.learner.is_finished
    else:
        roll_back(cluster)
        with warns("start without its checkpoint"):
            assert second.train(resume=first.checkpoint).rates[:13] == alone.rates[:13]
    assert set(first.net.seen).isdisjoint(second.net.seen[:40])


def test_the_schedule_is_compressed_into_a_lowered_budget(script, make_cluster):
    cluster, alone = make_cluster(), script(None, size=80).train()
    with leaves_early():
        first = script(cluster, size=80, stop_at=8).train()
    cluster.ask(LowerBudget(amount=14 * 12))
    with leaves_early():
        second = script(cluster, "eu-0", size=80, stop_at=2).train()
    third = script(cluster, "ap-0", size=80).train()
    assert first.rates + second.rates + third.rates == alone.rates[:8] + alone.rates[8::2]
    assert third.learner.is_finished


@pytest.mark.parametrize("is_live", [True, False], ids=["live", "resumed"])
@pytest.mark.in_ci("transformers-live", "lightning-resumed")
def test_a_cooldown_skips_the_warm_up_and_the_old_budget_restores_the_schedule(script, make_cluster, is_live):
    scheduler = partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: min(step, 20 - step) / 10)
    script = partial(script, size=80, scheduler=scheduler)
    cluster, alone = make_cluster(), script(None).train()
    with leaves_early():
        script(cluster, stop_at=4).train()
    cluster.ask(LowerBudget(cooldown=1.0))
    second, undo = script(cluster, "eu-0", stop_at=6 if is_live else 3), RaiseBudget(budget=Budget(tokens=240))

    def undo_in_third_step(*_):
        if is_live and second.learner.num_steps == 2:
            cluster.ask(undo)
            flush_until(second.learner, lambda: second.learner.record.budget == undo.budget)

    second.net.register_forward_pre_hook(undo_in_third_step)
    with leaves_early():
        rates = second.train().rates
    if not is_live:
        cluster.ask(undo)
        rates += script(cluster, "eu-0").train(resume=second.checkpoint).rates
    assert rates[:3] == pytest.approx([alone.rates[4] * factor for factor in (1, 0.75, 0.5)])
    assert rates[3:6] == alone.rates[7:10]


def test_a_constant_rate_falls_in_a_cooldown_also_through_a_restart(script, scripts, make_cluster, tmp_path):
    is_optional = script.func is scripts.LightningScript
    constant = partial(lr_scheduler.LambdaLR, lr_lambda=lambda _: 1)
    cluster = make_cluster()
    script = partial(script, cluster, size=80, scheduler=(lambda _: None) if is_optional else constant)
    with leaves_early():
        peak = script(stop_at=4).train().rates[-1]
    cluster.ask(LowerBudget(cooldown=1.0))
    with leaves_early():
        rates = script("eu-0", stop_at=2, checkpoint_dir=tmp_path / "own").train().rates
    rates += script("eu-0", checkpoint_dir=tmp_path / "own").train().rates
    assert rates == pytest.approx([peak * share for share in (1, 0.75, 0.5, 0.25)])


def test_the_schedule_stretches_over_a_raised_budget(scripts, make_cluster, tmp_path):
    cluster, script = make_cluster(), partial(scripts.TransformersScript, tmp_path, size=80)
    with leaves_early():
        script(cluster, stop_at=10).train()
    second = script(cluster, "eu-0")

    def double_budget(*_):
        while second.learner.record.budget.tokens == 240:
            cluster.ask(RaiseBudget(budget=Budget(tokens=480)))
            second.learner.flush(0.01)

    second.net.register_forward_pre_hook(double_budget)
    with leaves_early():  # at the script's own limit of 20 steps
        second.train()
    assert second.rates[-1] == script(None).train().rates[29 // 2]


@pytest.mark.parametrize("steps_before_run", [0, 7])
def test_a_resumed_script_with_more_epochs_is_told_the_whole_budget(scripts, make_cluster, tmp_path, steps_before_run):
    cluster, log, script = make_cluster(), ListLogger(), partial(scripts.TransformersScript, tmp_path, size=80)
    earlier = script(None, stop_at=steps_before_run).train().checkpoint if steps_before_run else None
    first = script(cluster, stop_at=20, log=log).train(resume=earlier)
    with warns("already finished"):
        script(cluster, log=log).train(epochs=2, resume=first.checkpoint)
    [text] = [fields["text"] for _, event, fields in log.records if event == "budget.ignored"]
    assert f"--tokens {3 * (160 - 4 * steps_before_run)}`" in text


def test_the_loss_and_logged_values_are_reported(script, scripts, make_cluster, monkeypatch):
    cluster = make_cluster()
    joined = script(cluster, size=48)
    joined.net.register_forward_hook(lambda net, _, output: {"loss": 0 * output["loss"] + 6})
    monkeypatch.setattr(scripts.Module, "on_after_backward", lambda module: module.log("grad_norm", 0.0))
    joined.train(accumulation=3, **({"logging_steps": 1} if isinstance(joined, scripts.TransformersScript) else {}))
    [learner] = cluster.ask(AskStatus(telemetry_after=(0, 0))).telemetry.learners
    assert learner.report.metrics == {"loss": 6, "grad_norm": 0, "learning_rate": pytest.approx(0.005, abs=0.005)}


def final_weight(cluster, script):
    tensors = cluster.parameters(script.learner.record).tensors()
    return next(value for name, value in tensors.items() if name.endswith("layers.0.weight"))


@pytest.mark.parametrize("waits", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_two_learners_at_once_read_different_examples(script, make_cluster, waits):
    cluster, both_train = make_cluster(), threading.Barrier(2, timeout=WAIT_SECONDS)
    if waits:
        cluster.sync = SyncSettings(num_fragments=2, min_rounds=30)
    pair = [script(cluster, name, size=2000) for name in ("us-0", "eu-0")]
    is_training = threading.Event()

    def meet(net, _):
        is_training.set()
        if len(net.seen) < 40:
            both_train.wait()

    for one in pair:
        one.folder /= str(id(one))
        one.net.register_forward_pre_hook(meet)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(pair[0].train, steps=30)
        assert is_training.wait(WAIT_SECONDS)
        pool.submit(pair[1].train, steps=30).result()
        first.result()
    seen = pair[0].net.seen + pair[1].net.seen
    assert len(set(seen)) == len(seen) >= 120
    assert all(one.learner.is_finished for one in pair)
    assert any(one.learner.seconds_waited for one in pair) == waits
    assert_final(cluster, pair[0], pair[1].values)


@pytest.mark.parametrize("is_private", [False, True])
def test_an_explicit_budget_counts_tokens_without_padding(script, scripts, make_cluster, is_private):
    rows = scripts.make_rows(200)
    options = {"rows": Stream(rows) if is_private else rows, "private_data": is_private}
    with warns("cannot reshuffle") if is_private else nullcontext():
        joined = script(make_cluster(), budget=Budget(tokens=200), **options).train(steps=100, accumulation=2)
    lengths = [scripts.length(index) for index in joined.net.seen]
    assert sum(lengths[:-8]) < 200 <= sum(lengths) == joined.learner.tokens
    assert (joined.net.seen == list(range(len(lengths)))) == is_private
    assert joined.rates[-1] < 0.2 * max(joined.rates)


def test_without_a_run_the_callback_changes_nothing(script, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    original = script(None).train(epochs=2, accumulation=3)
    ported = script(None)
    ported.callbacks = [ported.callback()]
    ported.train(epochs=2, accumulation=3)
    assert torch.equal(ported.values, original.values)
    assert (ported.rates, ported.net.seen) == (original.rates, original.net.seen)
    assert (ported.learner.num_steps, ported.learner.progress) == (len(original.rates), 1)


def test_without_a_run_a_given_budget_still_ends_the_training(script, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    ported = script(None)
    ported.callbacks = [ported.callback(budget=Budget(tokens=200))]
    assert 200 <= ported.train(steps=1000).learner.tokens < 220
    assert ported.rates[-1] < 0.2 * max(ported.rates)


def test_a_private_site_goes_on_in_a_fixed_order_after_a_restart(script, scripts, make_cluster, tmp_path):
    cluster, seen = make_cluster(), []
    for _ in range(2):
        site = script(cluster, stop_at=5, checkpoint_dir=tmp_path / "checkpoints", **PRIVATE)
        is_lightning = isinstance(site, scripts.LightningScript)
        order = {"loader": DataLoader(site.rows, 4)} if is_lightning else {"train_sampling_strategy": "sequential"}
        with leaves_early():
            seen += site.train(steps=100, **order).net.seen
    assert seen == list(range(40))


def test_a_later_callback_that_stops_drops_no_steps(scripts, make_cluster, tmp_path):
    class Stop(scripts.transformers.TrainerCallback):
        def on_epoch_end(self, args, state, control, **_):
            control.should_training_stop = True

    site = scripts.TransformersScript(tmp_path, make_cluster())
    site.callbacks.append(Stop())
    with leaves_early():
        site.train(steps=100, eval_strategy="steps", eval_steps=5, save_steps=5, load_best_model_at_end=True)
    assert site.learner.merged_progress == pytest.approx(site.learner.tokens / site.learner.record.budget.tokens)


PRIVATE = {"size": 80, "private_data": True, "budget": Budget(tokens=10_000)}


@pytest.mark.parametrize(
    ("has_seed", "strategy"), [(True, "random"), (True, "group_by_length"), (False, "random")], ids=str
)
def test_a_trainers_checkpoint_continues_its_pass_over_private_data(
    scripts, make_cluster, tmp_path, has_seed, strategy
):
    cluster, script = make_cluster(), partial(scripts.TransformersScript, tmp_path, **PRIVATE)
    with leaves_early():
        first = script(cluster if has_seed else None, stop_at=7).train(train_sampling_strategy=strategy)
        second = script(cluster).train(resume=first.checkpoint, train_sampling_strategy=strategy)
    assert sorted(first.net.seen + second.net.seen) == list(range(80))


@pytest.mark.parametrize("is_deterministic", [False, True])
@pytest.mark.in_ci("lightning-False", "transformers-False", "transformers-True")
def test_only_a_deterministic_run_repeats_the_order_of_private_data(script, make_cluster, is_deterministic):
    sync = DETERMINISTIC if is_deterministic else {}
    with leaves_early():  # a loader's worker prefetches before the callback starts
        first, second = (script(make_cluster(**sync), **PRIVATE).train(steps=4, workers=1) for _ in range(2))
    assert (first.net.seen[:4] == second.net.seen[:4]) == is_deterministic


@pytest.mark.parametrize("source", ["framework", "learner", "both"])
@pytest.mark.in_ci("transformers-framework", "transformers-both", "lightning-learner", "lightning-framework")
def test_a_restart_repeats_and_skips_nothing(script, make_cluster, tmp_path, source):
    options = {"size": 80, "scheduler": partial(lr_scheduler.ExponentialLR, gamma=0.9)}
    cluster, alone = make_cluster(), script(None, **options).train()
    options["checkpoint_dir"] = None if source == "framework" else tmp_path / "learner"
    with leaves_early():
        first = script(cluster, stop_at=7, **options).train()
    second = script(cluster, **options).train(resume=None if source == "learner" else first.checkpoint)
    assert sorted(first.net.seen + second.net.seen) == list(range(80))
    assert first.rates + second.rates == alone.rates
    assert second.learner.is_finished


def test_a_checkpoint_from_before_isles_starts_a_run_of_the_remaining_steps(script, make_cluster):
    alone, first = script(None, size=80).train(), script(None, size=80, stop_at=7).train()
    second = script(make_cluster(), size=80).train(resume=first.checkpoint)
    assert first.rates + second.rates == alone.rates
    assert second.learner.is_finished


def test_an_epoch_scheduler_follows_the_epochs_of_the_run(scripts, make_cluster, tmp_path):
    def chained(optimizer):
        parts = [lr_scheduler.StepLR(optimizer, 1), lr_scheduler.ConstantLR(optimizer, total_iters=2)]
        return lr_scheduler.ChainedScheduler(parts)

    cluster, script = make_cluster(), partial(scripts.LightningScript, tmp_path, size=20, scheduler=chained)
    limits = {"epochs": 3, "interval": "epoch"}
    with leaves_early():
        first = script(cluster, stop_at=7).train(**limits)
    assert first.rates + script(cluster, "eu-0").train(**limits).rates == script(None).train(**limits).rates


def test_loading_the_best_checkpoint_is_not_submitted(scripts, make_cluster, tmp_path):
    weights = []
    for loads_best in (False, True):
        cluster = make_cluster(**DETERMINISTIC)
        best = {"load_best_model_at_end": loads_best, "metric_for_best_model": "loss", "greater_is_better": True}
        with leaves_early():
            joined = scripts.TransformersScript(tmp_path / str(loads_best), cluster, stop_at=9)
            joined.train(eval_strategy="steps", eval_steps=2, save_steps=2, **best)
        weights.append(final_weight(cluster, joined))
    assert joined.trainer.state.best_global_step == 2
    assert torch.equal(*weights)


def test_unsupported_data_is_refused(script, scripts, make_cluster):
    cluster = make_cluster()
    for options, text in [
        ({"rows": Stream(scripts.make_rows(8))}, "IterableDataset.*private_data"),
        ({"private_data": True}, "Cannot derive the run's budget"),
    ]:
        with pytest.raises(UsageError, match=text):
            script(cluster, **options).train(steps=4)
    with pytest.raises(TypeError, match="brocker"):
        script(cluster, brocker="")
    script(cluster).train(steps=4)
    with pytest.raises(UsageError, match=r"51 examples.*has 50"):
        script(cluster, size=51).train(steps=4)


def test_unsupported_trainer_arguments_are_refused(scripts, cluster, tmp_path):
    for arguments, text in [
        ({"train_sampling_strategy": "batch_rebalance"}, "BatchRebalanceSampler"),
        ({"accelerator_config": {"dispatch_batches": True}}, "dispatch_batches"),
        ({"dataloader_in_order": False}, "in_order"),
        ({"auto_find_batch_size": True}, "auto_find_batch_size"),
        ({"lr_scheduler_type": "greedy", "eval_strategy": "epoch"}, "GreedyLR"),
    ]:
        with pytest.raises(UsageError, match=text):
            scripts.TransformersScript(tmp_path, cluster).train(**arguments)


def test_unsupported_lightning_arguments_are_refused(scripts, cluster, tmp_path):
    rows = scripts.make_rows(8)
    for arguments, text in [
        ({"loader": DataLoader(rows, sampler=WeightedRandomSampler([1] * 8, 8))}, "WeightedRandomSampler"),
        ({"loader": DataLoader(rows, sampler=RandomSampler(rows, num_samples=4))}, "each example once"),
        ({"loader": [DataLoader(rows), DataLoader(rows)]}, "a list as its loader"),
        ({"reload_dataloaders_every_n_epochs": 1}, "reload_dataloaders"),
        ({"min_steps": 5}, "min_steps"),
        ({"fast_dev_run": True}, "fast_dev_run"),
        ({"epochs": -1}, "Set max_steps"),
    ]:
        with pytest.raises(UsageError, match=text):
            scripts.LightningScript(tmp_path, cluster, scheduler=lr_scheduler.ConstantLR).train(**arguments)


def test_lightning_takes_a_token_counter_and_leaves_the_loader_unchanged(scripts, make_cluster, tmp_path):
    loader = DataLoader(scripts.make_rows(20), 4)
    joined = scripts.LightningScript(tmp_path, make_cluster(), count_tokens=lambda batch: 7 * len(batch["input_ids"]))
    with warns("isles shuffles"):
        joined.train(loader=loader)
    assert joined.learner.tokens == 140
    assert next(iter(loader))["input_ids"][:, 0].tolist() == [0, 1, 2, 3]


@pytest.mark.timeout(400)
def test_two_ranks_form_one_learner(tmp_path, capfd):
    here = Path(__file__).parent
    launch = ["--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_address().control_port}"]
    command = [sys.executable, "-m", "torch.distributed.run", *launch, here / "callback_ranks.py"]
    loopback = "lo0" if sys.platform == "darwin" else "lo"
    variables = {
        "PYTHONPATH": python_path(here.parents[1]),
        "GLOO_SOCKET_IFNAME": loopback,
        "NCCL_SOCKET_IFNAME": loopback,
    }
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | variables) as ranks:
        try:
            code = ranks.wait(2 * WAIT_SECONDS)
        finally:
            ranks.terminate()
    assert code == 0, capfd.readouterr().err[-6000:]  # the last traceback, and torchrun's list of exit codes
    first, second = (json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(2))
    prompts = [one.pop("grpo") for one in (first, second)]
    generated = [own + other for own, other in zip(*prompts, strict=True)]
    assert all(rows == [prompt for prompt in rows[::4] for _ in range(4)] for rows in generated), "a group is split"
    assert sorted(prompt for rows in generated for prompt in rows[::4]) == list(range(12))
    for case, code in (("TransformersScript sigterm", 143), ("LightningScript sigterm", 143)):
        assert first.pop(case) == second.pop(case) == {"code": code, "merged": pytest.approx(3 * 8 / 72)}
    for case in ("TransformersScript private", "LightningScript private"):
        starts = [own + other for own, other in zip(first.pop(case), second.pop(case), strict=True)]
        assert starts[0] != starts[1], case
        assert sorted(starts[0]) == sorted(starts[1]) == list(range(72)), case
    own, other = first.pop("own loop"), second.pop("own loop")
    assert [one == two for one, two in zip(own["draws"], other["draws"], strict=True)] == [True, False, True]
    assert sorted(own["seen"] + other["seen"]) == list(range(72))
    assert [(one["code"], one["tokens"]) for one in (own, other)] == [(130, 2)] * 2
    assert len(first) == 7
    for case, result in first.items():
        seen = result.pop("seen") + second[case].pop("seen")
        assert result == second[case], case
        assert len(set(seen)) == len(seen), case
        assert result["is_finished"], case
        if "budget" in case:
            assert result["tokens"] == sum(1 + index % 5 for index in seen) < 100 + 8 * 5, case
        else:
            assert (sorted(seen), result["tokens"]) == (list(range(72)), 3 * 72), case


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.in_ci("transformers-True", "lightning-False")
def test_learners_draw_different_random_numbers(script, make_cluster, resumes):
    checkpoint = script(None, stop_at=2).train().checkpoint if resumes else None
    drawn = []
    for name in ("us-0", "us-1"):
        one = script(make_cluster(), name)
        one.net.register_forward_pre_hook(lambda *_: drawn.append(torch.rand((), dtype=torch.float64).item()))
        one.train(resume=checkpoint)
    assert len(set(drawn)) == len(drawn) > 0


def test_random_numbers_follow_the_seed_of_the_script(scripts, make_cluster, tmp_path):
    def drawn(seed):
        script, values = scripts.TransformersScript(tmp_path, make_cluster(), size=8), []
        script.net.register_forward_pre_hook(lambda *_: values.append(torch.rand((), dtype=torch.float64).item()))
        script.train(seed=seed)
        return values

    assert drawn(1) == drawn(1) != drawn(2)


def test_a_trainer_saves_and_resumes_in_its_own_folder(scripts, make_cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("ISLES_WORKER__ID", "us-0")
    cluster, out = make_cluster(), tmp_path / "out"
    with leaves_early():
        scripts.TransformersScript(out, cluster, size=48, stop_at=3).train()
    assert len(scripts.TransformersScript(out, cluster, size=48).train(resume=True).rates) == 9
    assert set(out.glob("*/*")) == {out / "us-0/checkpoint-3", out / "us-0/checkpoint-12"}


def test_a_second_worker_may_not_save_in_the_same_folder(scripts, make_cluster, tmp_path):
    cluster, out = make_cluster(), tmp_path / "out"
    for _ in range(2):
        with leaves_early():
            scripts.TransformersScript(out, cluster, stop_at=1).train()
    for name in ("eu-0", None):
        second = scripts.TransformersScript(out, cluster, name)
        second.folder = out
        with pytest.raises(ConfigError, match=r"Another worker .* saves its checkpoints in .*out,.*own output folder"):
            second.train()
    assert scripts.TransformersScript(out, make_cluster(), None).train().rates  # another run


def test_workers_without_a_name_may_use_one_folder_only_in_turn(scripts, make_cluster, tmp_path):
    def train(*callbacks):
        script = scripts.TransformersScript(tmp_path / "out", cluster, None, stop_at=1)
        script.callbacks += callbacks
        with leaves_early():
            return script.train()

    class StartsAnother(scripts.transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            other = scripts.TransformersScript(tmp_path / "out", cluster, None)
            with pytest.raises(ConfigError, match="own output folder"):
                other.train()

    cluster = make_cluster()
    assert train(StartsAnother()).rates
    assert train().rates


def test_lightning_saves_in_its_own_folder(scripts, make_cluster, tmp_path, monkeypatch):
    def train(**options):
        one = scripts.LightningScript(tmp_path, make_cluster())
        one.callbacks.append(scripts.lightning.pytorch.callbacks.ModelCheckpoint(**options))
        one.train(default_root_dir=tmp_path)

    monkeypatch.setenv("ISLES_WORKER__ID", "us-0")
    train()
    assert [path.parent for path in tmp_path.rglob("*.ckpt")] == [tmp_path / "checkpoints/us-0"]
    with pytest.raises(UsageError, match="dirpath"):
        train(save_last=True)
    train(save_last=True, dirpath=tmp_path / "us-0")
    assert (tmp_path / "us-0/last.ckpt").exists()


@pytest.fixture
def last_learner(make_cluster):
    """Return a function that lets one learner train most of a run, so that the next ends it in its first epoch."""

    def prepare(script, **limits):
        cluster = make_cluster()
        with leaves_early():
            script(cluster, "eu-0", size=48, stop_at=41).train(epochs=4, **limits)
        return cluster, script(cluster, size=48)

    return prepare


@pytest.mark.parametrize(
    ("options", "validation_epochs"),
    [
        ({"monitor": "steps", "mode": "max"}, 4),
        ({"every_n_epochs": 4, "save_last": True}, 1),
        ({"every_n_train_steps": 48}, 4),
    ],
    ids=str,
)
def test_lightning_validates_and_saves_the_final_weights_once(
    scripts, last_learner, tmp_path, options, validation_epochs
):
    cluster, last = last_learner(partial(scripts.LightningScript, tmp_path))
    saver = scripts.lightning.pytorch.callbacks.ModelCheckpoint(tmp_path / "saved", **options)
    last.callbacks.append(saver)
    last.train(epochs=4, check_val_every_n_epoch=validation_epochs)
    assert last.trainer.global_step == 7
    assert len(list(tmp_path.glob("saved/*.ckpt"))) == 1 + ("save_last" in options)
    saved = last.trainer.strategy.load_checkpoint(saver.best_model_path)["state_dict"]
    assert_final(cluster, last, *last.validated, flatten(last, saved, "net."))
    assert len(last.validated) == 1


@pytest.mark.parametrize(("strategy", "delay"), [("steps", 40), ("epoch", 3)])
def test_a_trainer_evaluates_and_saves_the_final_weights_once(scripts, last_learner, tmp_path, strategy, delay):
    cluster, last = last_learner(partial(scripts.TransformersScript, tmp_path))
    intervals = {"eval_strategy": strategy, "save_strategy": strategy, "eval_steps": 48, "save_steps": 48}
    last.train(epochs=4, eval_delay=delay, load_best_model_at_end=True, **intervals)
    last.trainer.save_model()
    assert last.trainer.state.best_global_step == 7
    saved = [load_file(folder / "model.safetensors") for folder in (tmp_path, tmp_path / "checkpoint-7")]
    assert_final(cluster, last, *last.validated, *(flatten(last, one) for one in saved))
    assert len(last.validated) == 1


def flatten(script, tensors, prefix=""):
    return torch.cat([tensors[prefix + name].flatten() for name, _ in script.net.named_parameters()])


def assert_final(cluster, script, *others):
    """Assert that the script's model and the other flat weights equal the run's, bit for bit."""
    tensors = cluster.parameters(script.learner.record).tensors()
    final = flatten(script, {name.removeprefix("net."): value for name, value in tensors.items()})
    assert all(torch.equal(one, final) for one in (script.values, *others))


@pytest.fixture
def default_sigterm():
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


def terminate_job(others):
    """Signal this process and its children except `others` from outside, as a scheduler does."""
    assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL, "the signal would end pytest"
    [worker] = set(multiprocessing.active_children()) - others
    subprocess.run(["bash", "-c", f"kill -TERM {worker.pid} {os.getpid()}"], check=True)


@pytest.mark.usefixtures("default_sigterm")
@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.in_ci("transformers-True", "lightning-False")
def test_sigterm_to_a_job_with_loader_workers_keeps_every_step(script, scripts, make_cluster, tmp_path, has_handler):
    cluster, asked, others = make_cluster(), [], set(multiprocessing.active_children())
    if has_handler:
        signal.signal(signal.SIGTERM, lambda *_: asked.append(True))
    handler = signal.getsignal(signal.SIGTERM)
    first = script(cluster, size=144, **({"should_stop": lambda: bool(asked)} if has_handler else {}))
    first.net.register_forward_pre_hook(lambda net, _: terminate_job(others) if len(net.seen) == 48 else None)
    is_trainer = isinstance(first, scripts.TransformersScript)
    with nullcontext() if is_trainer and has_handler else pytest.raises(SystemExit) as raised:
        first.train(workers=1, accumulation=12)  # the step needs more batches than the worker has prefetched
    assert (len(first.net.seen), bool(asked), signal.getsignal(signal.SIGTERM)) == (96, has_handler, handler)
    if is_trainer:
        assert has_handler or raised.value.code == 143
        assert (tmp_path / "checkpoint-2/optimizer.pt").exists()
    second = script(cluster, size=144).train(accumulation=12)
    assert sorted(first.net.seen + second.net.seen) == list(range(144))
    assert second.learner.is_finished


def test_ctrl_c_keeps_the_last_step_and_exits_with_130(script, make_cluster):
    cluster, before = make_cluster(), signal.signal(signal.SIGINT, signal.default_int_handler)
    first = script(cluster)
    first.net.register_forward_pre_hook(lambda net, _: None if net.seen else signal.raise_signal(signal.SIGINT))
    try:
        with pytest.raises((SystemExit, KeyboardInterrupt)) as raised:
            first.train()
    finally:
        signal.signal(signal.SIGINT, before)
    assert (raised.value.code, cluster.status().totals.tokens_merged) == (130, first.learner.tokens)
    assert first.learner.num_steps == 1


def test_a_plateau_scheduler_is_left_to_the_framework(script, make_cluster):
    trained = script(make_cluster(), scheduler=lr_scheduler.ReduceLROnPlateau)
    monitored = {"loss": torch.ones(())}
    trained.net.register_forward_pre_hook(lambda *_: getattr(trained.trainer, "callback_metrics", {}).update(monitored))
    assert trained.train(steps=4).learner.is_finished
    assert len(set(trained.rates)) == 1


@pytest.mark.usefixtures("default_sigterm")
def test_sigterm_is_not_swallowed_after_a_trainer_has_failed(scripts, cluster, tmp_path, monkeypatch):
    failed, raised = scripts.TransformersScript(tmp_path, cluster), []
    failed.net.register_forward_pre_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        failed.train()
    failed.learner.close()
    monkeypatch.setattr(signal, "raise_signal", lambda number: raised.append(signal.getsignal(number)))
    signal.getsignal(signal.SIGTERM)(signal.SIGTERM, sys._getframe())
    assert raised == [signal.SIG_DFL]


def test_a_lost_broker_ends_the_script_with_its_own_code_after_a_checkpoint(script, scripts, make_cluster, tmp_path):
    cluster = make_cluster()
    lost = script(cluster, broker_timeout_seconds=1.0, drain_timeout_seconds=1.0, checkpoint_dir=tmp_path / "learner")
    lost.net.register_forward_pre_hook(lambda *_: cluster.kill_broker())
    with pytest.raises(BrokerLostError) as raised:
        lost.train(steps=10**6)
    assert raised.value.code == 12
    steps = lost.learner.num_steps
    if isinstance(lost, scripts.TransformersScript):
        assert (tmp_path / f"checkpoint-{lost.trainer.state.global_step}/optimizer.pt").exists()
    cluster.start_broker()
    with leaves_early():
        again = script(cluster, stop_at=1, checkpoint_dir=tmp_path / "learner").train(steps=10**6)
    assert again.learner.num_steps == steps + 1
