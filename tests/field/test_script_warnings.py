"""A script with another rate, schedule, RoPE or chat template is warned of, at its site and at home."""

import copy
import math

import pytest
import torch
import transformers
from tokenizers import Tokenizer, models
from torch import nn
from torch.optim import SGD, lr_scheduler
from transformers.models.llama.modeling_llama import LlamaRotaryEmbedding

from isles import Budget, Learner
from isles.proto.observability.logs import ListLogger
from isles.proto.run.script_differences import DECAY, RATE, ROPE, TEMPLATE, WARMUP, differing
from isles.workers.learner.comm.run_record import read_status
from isles.workers.learner.comm.script_fingerprints import script_fingerprints
from isles.workers.learner.rates.schedulers import DrivenScheduler
from support.wait import WAIT_SECONDS, until


def schedule(kind, warmup, total):
    scheduler = transformers.get_scheduler(kind, SGD(nn.Linear(1, 1).parameters()), warmup, total)
    return DrivenScheduler(scheduler).fingerprints(total)


@pytest.mark.parametrize("kind", ["linear", "cosine", "constant_with_warmup"])
@pytest.mark.parametrize("total", [1, 7, 43, 44, 1001])
def test_one_fraction_of_other_steps_is_the_same_schedule(kind, total):
    assert differing(schedule(kind, 30, 1000), schedule(kind, math.ceil(0.03 * total), total)) == []


def test_one_number_of_warmup_steps_and_another_decay_differ():
    assert differing(schedule("linear", 10, 320), schedule("linear", 10, 160)) == [WARMUP]
    assert differing(schedule("linear", 10, 320), schedule("cosine", 10, 320)) == [DECAY]


@pytest.mark.parametrize("make_rate", [float, torch.tensor])
def test_a_resumed_scheduler_is_described_from_its_start_and_left_unchanged(make_rate):
    optimizer = SGD(nn.Linear(1, 1).parameters(), make_rate(0.5))
    parts = [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=10), lr_scheduler.CosineAnnealingLR(optimizer, 90)]
    scheduler = lr_scheduler.SequentialLR(optimizer, parts, [10])
    for _ in range(30):
        optimizer.step()
        scheduler.step()
    before = copy.deepcopy([scheduler.state_dict(), optimizer.state_dict()])
    assert DrivenScheduler(scheduler).fingerprints(100) == schedule("cosine", 10, 100)
    assert [scheduler.state_dict(), optimizer.state_dict()] == before


def test_a_scripts_own_scheduler_class_is_not_run_ahead():
    own = type("Own", (lr_scheduler.StepLR,), {})(SGD(nn.Linear(1, 1).parameters()), 5)
    assert DrivenScheduler(own).fingerprints(100) == {}


def test_local_rates_and_one_that_a_loop_has_set_are_not_stated():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Adam([{"params": model.weight, "lr": 0.1}, {"params": model.bias, "lr": 0.5}])
    assert script_fingerprints(model, [optimizer], [], None) == {RATE: "0.1 to 0.5"}
    assert script_fingerprints(model, [optimizer], ["bias"], None) == {RATE: "0.1"}
    model(torch.ones(1)).backward()
    optimizer.step()
    assert script_fingerprints(model, [optimizer], [], None) == {}


def test_rope_is_compared_by_its_frequencies():
    def rope(dtype=torch.float32, **changes):
        config = transformers.LlamaConfig(rope_parameters={"rope_type": "default", "rope_theta": 1e6} | changes)
        return script_fingerprints(LlamaRotaryEmbedding(config).to(dtype), [], [], None)

    others = [rope(torch.float16), rope(rope_type="linear", factor=1.0), rope(rope_type="linear", factor=2.0)]
    assert [differing(rope(), other) for other in others] == [[], [], [ROPE]]


def test_random_frequencies_are_no_rope():
    (model := nn.Identity()).register_buffer("inv_freq", torch.tensor([0.3, 0.9, 0.1]))
    assert script_fingerprints(model, [], [], None) == {}


def test_templates_are_compared_by_a_chat_without_the_date():
    def stated(start):
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.WordLevel({"a": 0}, "a")))
        tokenizer.chat_template = start + "{% for one in messages %}{{ one.content }}{% endfor %}"
        return script_fingerprints(nn.Identity(), [], [], tokenizer)

    assert stated("%Y") == stated("{# new #}{{ strftime_now('%Y') }}")
    assert differing(stated("2025"), stated("secret")) == [TEMPLATE]
    assert "secret" not in str(stated("secret"))
    assert stated("{{ raise_exception('no') }}") == {}


@pytest.mark.long
def test_a_private_site_is_warned_and_home_shows_an_alert_while_the_learners_disagree(address):
    def learner(name, rate):
        model, options = nn.Linear(2, 2), {"budget": Budget(tokens=99), "checkpoint_dir": None, "private_data": True}
        return Learner(model, SGD(model.parameters(), rate), broker=address, learner=name, log=log, **options)

    def alerts():
        status = read_status(second.engine.options.route, WAIT_SECONDS, lambda: False)
        return [one.text for one in status.warnings if one.name == "script.differs"]

    log = ListLogger()
    with learner("us", 0.1) as first, learner("eu", 0.01) as second:
        [text] = [fields["text"] for _, event, fields in log.records if event == "script.differs"]
        assert text.endswith("its learning rate is 0.01, not 0.1. Unless that is meant, use one learning rate.")
        until(lambda: alerts() == [text], "the alert")
        first.close()
        until(lambda: not alerts(), "its end")
