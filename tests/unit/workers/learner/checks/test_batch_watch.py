"""The checksum of a learner's first batches follows the batches alone, and leaves the model as it was."""

import copy

import pytest
import torch
from torch import nn

from isles.workers.learner.checks.batch_watch import VALUES_MAX, WATCHED_STEPS_MAX, BatchWatch


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 2)

    def forward(self, inputs, **others):
        return self.layer(inputs)


def checksum(seed, call=lambda model, batch: model(batch), model=None, rows=3):
    model = Net() if model is None else model
    watch, generator = BatchWatch(model), torch.Generator().manual_seed(seed)
    for _ in range(1 + WATCHED_STEPS_MAX):
        with torch.no_grad():
            model(torch.ones(3, 2))  # a validation
        call(model, torch.randn(rows, 2, generator=generator))
        watch.end_step()
    assert not any(module._forward_pre_hooks for module in model.modules())
    return watch.checksum


@pytest.mark.parametrize("rows", [1, VALUES_MAX])
@pytest.mark.parametrize(
    "call",
    [
        lambda model, batch: model(batch),
        lambda model, batch: model.layer(batch),
        lambda model, batch: model(torch.ones(2), labels={"a": [batch.bfloat16().T, batch[:0], batch[:1, 0], "text"]}),
    ],
)
def test_the_checksum_depends_on_the_batches_and_not_on_the_weights(call, rows):
    assert checksum(1, call, rows=rows) == checksum(1, call, rows=rows) != checksum(2, call, rows=rows)


def test_sites_with_one_full_batch_have_no_checksum_because_their_labels_may_differ():
    assert checksum(1, lambda model, batch: model(torch.ones(3, 2))) is None


def test_inputs_that_cannot_be_read_do_not_stop_training():
    assert checksum(1, lambda model, batch: model(batch, edges=batch.to_sparse())) is None
    assert checksum(1, lambda model, batch: torch.vmap(model)(batch)) is None


def test_a_copy_of_a_watched_model_runs_without_isles():
    model, batch = Net(), torch.ones(2)
    (watch := BatchWatch(model)).end_step()
    copied = copy.deepcopy(model).layer
    assert len(model.layer._forward_pre_hooks) == 1
    assert copied._forward_pre_hooks == copied._forward_pre_hooks_with_kwargs == {}
    assert torch.equal(copy.deepcopy(model)(batch), model(batch))
    watch.close()


@pytest.mark.long
@pytest.mark.parametrize("is_wrapper_watched", [True, False])
def test_a_compiled_model_is_not_compiled_again(is_wrapper_watched):
    model, graphs = Net(), []
    compiled = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    found = checksum(1, lambda _, batch: compiled(batch), compiled if is_wrapper_watched else model)
    assert len(graphs) == 1 + is_wrapper_watched  # the wrapper also validates
    assert found == (checksum(1) if is_wrapper_watched else None)


def test_a_shared_dummy_batch_before_each_step_gives_no_checksum():
    assert checksum(1, lambda model, batch: (model(torch.ones(3, 2)), model(batch))) is None


def test_few_batches_in_a_random_order_give_no_checksum_because_learners_could_agree_by_chance():
    assert checksum(1, lambda model, batch: model(batch[:1].sign())) is None
