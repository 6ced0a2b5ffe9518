"""Which optimizer settings apply after a restart: the script's or the checkpoint's."""

import pytest
import torch
from torch.optim import AdamW, RMSprop
from torch.optim.lr_scheduler import LambdaLR

from isles.workers.learner.optimizers.declared_settings import DECLARED
from isles.workers.learner.optimizers.inner import InnerOptimizers


def make(kind=AdamW, **settings):
    weight = torch.nn.Parameter(torch.ones(2))
    weight.grad = torch.ones(2)
    return kind([{"params": [weight], "lr": 0.5, **settings}])


def train(optimizer, saved=None, **changes):
    """Return the checkpoint after a step in which training makes these changes, and the texts of the start."""
    inner = InnerOptimizers(optimizer)
    texts = inner.load(saved, {}) if saved else []
    inner.start()
    optimizer.step()
    optimizer.param_groups[0].update(changes)
    inner.close()
    return inner.save(), texts


def values(optimizer, *keys):
    return [optimizer.param_groups[0][key] for key in keys]


def test_an_edit_wins_once_and_what_training_changed_is_restored():
    saved, _ = train(make(count=0), lr=0.25, count=7)
    saved, [text] = train(second := make(count=0, betas=(0.5, 0.9)), saved)
    assert "betas = [0.5, 0.9] (checkpoint: [0.9, 0.999])." in text
    saved, texts = train(third := make(count=0, betas=(0.5, 0.9)), saved)
    assert values(second, "lr", "count", "betas") == values(third, "lr", "count", "betas") == [0.25, 7, (0.5, 0.9)]
    assert (texts, saved["state"][0]["step"]) == ([], 3)


def test_a_new_rate_stays_in_the_tensor_of_the_script():
    saved, _ = train(make(lr=torch.tensor(0.5)))
    train(second := make(lr=(rate := torch.tensor(0.125))), saved)
    assert second.param_groups[0]["lr"] is rate
    assert rate == 0.125


def test_a_new_peak_applies_although_both_warm_ups_start_at_zero():
    saved, _ = train(make(lr=0.0, initial_lr=0.5), lr=0.5)
    train(second := make(lr=0.0, initial_lr=0.125), saved)
    assert values(second, "lr", "initial_lr") == [0.0, 0.125]


def test_a_scheduler_that_is_created_after_the_start_gets_the_new_rate():
    saved, _ = train(make(), initial_lr=0.5)
    train(second := make(lr=0.125), saved)
    assert LambdaLR(second, lambda _: 1).get_last_lr() == [0.125]


def test_loading_the_scripts_own_checkpoint_is_no_edit():
    saved, _ = train(make(count=0, initial_lr=0.5), lr=0.25, count=7)
    (loaded := make(count=3, lr=0.4, initial_lr=0.5, weight_decay=0.5)).step()
    saved, _ = train(loaded, saved)
    _, texts = train(fresh := make(count=0, initial_lr=0.5, weight_decay=0.5), saved)
    for one in (loaded, fresh):
        assert values(one, "lr", "count", "weight_decay") == [0.25, 7, 0.5]
    assert texts == []


def test_a_rate_that_is_set_after_loading_the_scripts_own_checkpoint_wins():
    saved, _ = train(make(), lr=0.25)
    (loaded := make(lr=0.125)).step()
    train(loaded, saved)
    assert values(loaded, "lr") == [0.125]


@pytest.mark.parametrize(
    ("kind", "options"),
    [(AdamW, {"amsgrad": True}), (AdamW, {"fused": True}), (RMSprop, {"centered": True, "momentum": 0.5})],
)
def test_an_option_that_needs_other_state_can_be_turned_on(kind, options):
    saved, _ = train(second := make(kind, **options), train(make(kind))[0])
    assert (values(second, *options), saved["state"][0]["step"]) == ([*options.values()], 2)


def test_a_released_checkpoint_wins_and_warns_only_of_a_difference():
    saved, _ = train(make(), lr=0.25, initial_lr=0.5)
    del saved[DECLARED]
    assert train(make(), saved)[1] == []
    for _ in range(3):
        saved, [text] = train(second := make(lr=0.125), saved)
        assert "lr = 0.125 (checkpoint: 0.5). This checkpoint does not record" in text
        assert values(second, "lr") == [0.25]
    _, [text] = train(edited := make(lr=0.12), saved)
    assert "new optimizer settings apply" in text
    assert values(edited, "lr") == [0.12]
