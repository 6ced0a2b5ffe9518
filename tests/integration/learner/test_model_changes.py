"""Changes to a running learner's model raise an error that names the tensor; temporary swaps work."""

import copy
import threading
from contextlib import nullcontext
from functools import partial
from itertools import count

import pytest
import torch
from torch import nn

from isles.proto.errors import ManifestError, ScriptError, UsageError
from isles.workers.learner.checks import audit
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.tensors import flat, inspection

pytestmark = pytest.mark.long


@pytest.fixture
def toy(cluster):
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    model[0].bias.requires_grad_(False)
    toy = cluster.make(model=model)
    toy.learner.start()
    toy.old = copy.deepcopy(model.state_dict())
    toy.train(2)
    yield toy
    toy.learner.close()


CHANGES = {
    "unfreeze": (lambda model: model.requires_grad_(True), "'0.bias'.*frozen or absent"),
    "replace": (lambda model: model.add_module("2", nn.Linear(8, 1)), "'2.weight'.*frozen or absent"),
    "add": (lambda model: model.append(nn.Linear(1, 1)), "'3.weight'.*frozen or absent"),
    "remove": (lambda model: model.pop(2), "'2.weight' was removed"),
    "resize": (lambda model: setattr(model[2].bias, "data", torch.ones(3)), r"'2.bias'.*shape \(3,\)"),
    "cast": (lambda model: model.bfloat16(), "'0.weight'.*has become torch.bfloat16"),
    "assign": (lambda model: model.load_state_dict(model.state_dict(), assign=True), "'0.weight'"),
}


@pytest.mark.parametrize("call", ["step", "drain"])
@pytest.mark.parametrize("kind", CHANGES)
@pytest.mark.in_ci(
    "add-step", "assign-drain", "cast-step", "remove-drain", "replace-step", "resize-drain", "unfreeze-step"
)
def test_a_structural_change_is_refused_even_if_the_optimizer_is_unaware(toy, kind, call):
    change, words = CHANGES[kind]
    change(toy.model)
    calls = {"step": lambda: [toy.learner.step(10) for _ in range(8)], "drain": toy.learner.drain}
    with pytest.raises(ManifestError, match=words):
        calls[call]()


def test_a_layer_that_is_frozen_after_the_start_may_be_unfrozen_and_is_merged(toy, cluster):
    cluster.start_outer()
    toy.model[2].requires_grad_(False)
    toy.train(8)
    before = toy.model[2].weight.detach().clone()
    toy.model[2].requires_grad_(True)
    toy.train(8)
    assert toy.learner.drain()
    merged = cluster.parameters(toy.learner.record).tensors()["2.weight"]
    assert not torch.allclose(merged, before.cpu(), atol=1e-4)


def test_harmless_changes_are_accepted(toy, cluster):
    cluster.start_outer()
    toy.model[1] = nn.ReLU()
    toy.model[2] = torch.compile(toy.model[2], backend="eager")
    toy.model[0].requires_grad_(False)
    toy.model[0].register_buffer("cache", torch.ones(2), persistent=False)
    assert toy.learner.drain()


@pytest.mark.parametrize("call", ["train", "flush", "drain"])
@pytest.mark.parametrize("is_submodule", [False, True])
def test_loaded_weights_are_refused(toy, call, is_submodule):
    if is_submodule:
        toy.model[2].load_state_dict({"weight": toy.old["2.weight"]}, strict=False)
    else:
        toy.model.load_state_dict(toy.old)
    with pytest.raises(UsageError, match=r"load_state_dict changed parameter '\d.weight'"):
        {"train": toy.train, "flush": toy.learner.flush, "drain": toy.learner.drain}[call]()


def load(model, state):
    model.load_state_dict(state)


def write(model, state):
    for name, parameter in model.named_parameters():
        parameter.data.copy_(state[name])


@pytest.mark.parametrize("swap_in", [load, write])
@pytest.mark.parametrize("swap_out", [load, write])
def test_temporary_swaps_work(toy, swap_in, swap_out):
    for _ in range(5):
        own = copy.deepcopy(toy.model.state_dict())
        toy.learner.wait_for_snapshot()
        swap_in(toy.model, toy.old)
        swap_out(toy.model, own)
        toy.train()
    assert toy.learner.num_steps == 7


def test_copies_of_the_model_are_independent_and_no_hook_outlives_the_learner(toy):
    copy.deepcopy(toy.model).load_state_dict(toy.old)
    toy.train()
    toy.learner.close()
    assert not any(one._load_state_dict_pre_hooks or one._state_dict_pre_hooks for one in toy.model.modules())


def test_a_device_that_is_not_thread_safe_is_read_and_checked_on_the_training_thread(request, monkeypatch):
    assert not inspection.allows_threads(torch.device("mps"))
    for module in (flat, inspection):
        monkeypatch.setattr(module, "allows_threads", lambda _: False)
    readers = set()

    def recorded(call):
        return lambda *arguments: (readers.add(threading.current_thread()), call(*arguments))[1]

    monkeypatch.setattr(inspection, "digest_of", recorded(inspection.digest_of))
    monkeypatch.setattr(flat.FlatModel, "gather", recorded(flat.FlatModel.gather))
    toy = request.getfixturevalue("toy")
    toy.learner.engine.options.checks._audit._hashes_in_background = False  # as on any device but the CPU
    toy.model[0].bias.add_(1)
    with pytest.raises(ManifestError, match="frozen and was changed"):
        toy.train(8)
    assert readers == {threading.current_thread()}


def test_a_frozen_parameter_that_a_fused_optimizer_trains_is_refused(cluster):
    model = nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 1))
    toy = cluster.make(model=model, optimizer=partial(torch.optim.Adam, fused=True))
    toy.learner.start()
    model[0].requires_grad_(True)
    model(torch.ones(4)).backward()
    toy.optimizer.step()
    model[0].requires_grad_(False)
    with pytest.raises(ManifestError, match=r"'0.bias' is frozen and was changed.*An optimizer trains it: unfreeze"):
        toy.train(8)
    toy.learner.close()


@pytest.mark.parametrize(("factor", "is_refused"), [(1 + 1e-6, False), (1.01, True)])
def test_a_change_through_data_is_refused_unless_it_is_a_rounding_error(toy, factor, is_refused):
    toy.model[0].bias.data.mul_(factor)
    with pytest.raises(ManifestError, match=r"frozen and was changed.*local_tensors") if is_refused else nullcontext():
        toy.train()  # the third step


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_an_adapter_may_be_merged_and_taken_out_thousands_of_times(dtype):
    torch.manual_seed(0)
    model = nn.Linear(64, 64).to(dtype).requires_grad_(False)
    watch, weight = audit.StateAudit(inspection.describe(model), []), model.weight.data
    for _ in range(3000):
        change = torch.randn(64, 64) * 0.1
        weight.add_(change).sub_(change.to(dtype))  # as peft does
    watch.compare_samples()
    weight.neg_()
    with pytest.raises(ManifestError, match="'weight' is frozen and was changed"):
        watch.compare_samples()


def test_a_change_through_data_is_found_later_in_the_run(toy):
    toy.train(4)
    toy.model[0].bias.data.add_(1)
    with pytest.raises(ManifestError, match="frozen and was changed"):
        toy.train(audit.PERIOD_STEPS)


def test_rounding_errors_pass_if_the_optimizer_starts_with_state_for_frozen_parameters(cluster):
    model = nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 1))
    with cluster.make(model=model, optimizer=torch.optim.Adagrad) as toy:
        model[0].weight.data.mul_(1 + 1e-6)
        toy.train(4)
        toy.learner.drain(0)


def test_the_last_evaluation_may_merge_an_adapter_and_add_a_cache(toy, cluster):
    cluster.start_outer()
    toy.model[0].bias.data.add_(1)  # as loralib does in eval()
    toy.model[1].register_buffer("keys", torch.randn(2))
    assert toy.learner.drain()


def test_a_buffer_that_is_too_large_to_send_may_not_change(cluster):
    model = nn.Linear(4, 1)
    model.register_buffer("codes", torch.zeros(inspection.COPIED_WORDS_MIN + 1, dtype=torch.uint8))
    toy = cluster.make(model=model)
    toy.learner.start()
    watch = toy.learner.engine.options.checks._audit
    model.codes = model.codes.clone()
    watch.find_suspects()
    toy.train()
    model.codes = model.codes + 1
    watch.find_suspects()
    with pytest.raises(ManifestError, match="Buffer 'codes' was changed, but is too large"):
        toy.train()
    toy.learner.close()


def with_late_buffer(cluster, first, values_at, *, persistent=True, **arguments):
    model, steps = nn.Linear(4, 1), count()
    model.register_buffer("late", first, persistent=persistent)
    model.register_forward_pre_hook(lambda *_: setattr(model, "late", values_at(next(steps))))
    return cluster.make(model=model, **arguments)


LATE_VALUES = {
    "filled once": lambda _: torch.arange(8.0).cos(),
    "statistic": lambda _: torch.randn(3),
    "mask": lambda step: torch.ones(step + 1, step + 1, dtype=torch.bool).tril(),
}


@pytest.mark.parametrize("first", [None, torch.empty(0)], ids=["absent", "empty"])
@pytest.mark.parametrize("kind", LATE_VALUES)
def test_a_buffer_that_the_result_would_lack_is_refused(cluster, first, kind):
    toy = with_late_buffer(cluster, first, LATE_VALUES[kind])
    toy.learner.start()
    with pytest.raises(ManifestError, match=r"'late' had no values.*persistent=False.*local_tensors=\['late'\]"):
        toy.train(audit.FIRST_STEP)
    toy.learner.close()


@pytest.mark.parametrize("first", [None, torch.empty(0)], ids=["absent", "empty"])
@pytest.mark.parametrize("remedy", [{"persistent": False}, {"local_tensors": ["late"]}], ids=["unsaved", "local"])
def test_a_declared_cache_may_appear_and_grow_also_after_a_restart(cluster, tmp_path, first, remedy):
    for _ in range(2):
        with with_late_buffer(cluster, first, LATE_VALUES["mask"], checkpoint_dir=tmp_path / "own", **remedy) as toy:
            toy.train(audit.FIRST_STEP)
            toy.learner.drain(0)
    assert toy.learner.num_steps == 2 * audit.FIRST_STEP


def test_a_run_of_an_earlier_release_may_keep_its_cache(cluster, monkeypatch):
    record = NewRun.record
    monkeypatch.setattr(NewRun, "record", lambda *both: record(*both).model_copy(update={"strictness": 0}))
    with with_late_buffer(cluster, None, LATE_VALUES["filled once"]) as toy:
        toy.train(audit.FIRST_STEP)
        toy.learner.drain(0)
    assert toy.learner.num_steps == audit.FIRST_STEP


def test_a_frozen_module_may_be_attached_but_not_change(toy):
    toy.model[1].metric = nn.Linear(2, 2).requires_grad_(False)
    toy.model[1].shortcut = toy.model[2].weight
    toy.train(audit.PERIOD_STEPS + 1)
    toy.model[1].metric.bias.data.add_(1)
    with pytest.raises(ManifestError, match=r"'1.metric.bias' of the model's state_dict has changed"):
        toy.train(audit.PERIOD_STEPS)


class WithExtraState(nn.Linear):
    scale = None

    def get_extra_state(self):
        return {"name": "toy", "sizes": [4, torch.ones(2, dtype=torch.int8)], "scale": self.scale}


@pytest.mark.parametrize(("scale", "local_tensors", "is_refused"), [(None, (), 0), (2, (), 1), (2, "_extra_state", 0)])
def test_extra_state_is_local_or_unchanged(cluster, scale, local_tensors, is_refused):
    toy = cluster.make(model=WithExtraState(4, 1), local_tensors=local_tensors, checkpoint_dir=None)
    toy.learner.start()
    toy.model.scale = scale
    with pytest.raises(ManifestError, match=r"local_tensors=\['_extra_state'\]") if is_refused else nullcontext():
        toy.train(audit.FIRST_STEP)
    toy.learner.close()


@pytest.mark.parametrize("dtypes", [[torch.bfloat16], [torch.float16, torch.float32], [torch.float64]])
def test_a_frozen_tensor_may_be_cast_but_not_change(dtypes):
    model = nn.Linear(64, 64).requires_grad_(False)
    watch = audit.StateAudit(inspection.describe(model), [])
    for dtype in dtypes:
        model.to(dtype)
    model.load_state_dict(copy.deepcopy(model.state_dict()))  # a write that torch counts
    watch.find_suspects()
    watch.before_checkpoint()
    watch.compare_samples()
    model.bias.data.neg_()
    with pytest.raises(ManifestError, match="'bias' is frozen and was changed"):
        watch.compare_samples()


def test_a_refusal_is_repeated_although_the_script_catches_it(toy):
    own = copy.deepcopy(toy.model.state_dict())
    load(toy.model, toy.old)
    with pytest.raises(ScriptError, match="load_state_dict changed"):
        toy.train()
    load(toy.model, own)
    for call in (toy.train, toy.learner.flush, toy.learner.drain):
        with pytest.raises(ScriptError, match="load_state_dict changed"):
            call()


def test_a_copy_of_the_model_has_only_the_hooks_of_the_script(toy):
    def filled_tables():
        copied = copy.deepcopy(toy.model)  # copying uses the same protocol as pickling
        tables = [table for one in copied.modules() for key, table in vars(one).items() if "hook" in key]
        assert not any(getattr(table, "__dict__", None) for table in tables)
        return [list(table.values()) for table in tables if table]

    handle = toy.model[0].register_state_dict_pre_hook(print)
    assert len(toy.model[0]._state_dict_pre_hooks) == 3
    assert filled_tables() == [[print]]
    handle.remove()
    assert filled_tables() == []


def with_left_out_optimizer(cluster, **arguments):
    model = nn.Linear(4, 1)
    toy = cluster.make(model=model, optimizer=lambda _, lr: torch.optim.SGD([model.weight], lr), **arguments)
    toy.learner.start()
    return toy, torch.optim.Adam([model.bias])


def test_an_optimizer_that_was_left_out_is_refused_also_after_a_restart(cluster, tmp_path):
    toy, left_out = with_left_out_optimizer(cluster, checkpoint_dir=tmp_path / "own")
    torch.optim.SGD(nn.Linear(1, 1).parameters(), 1).step()  # that of another model
    toy.train()
    left_out.step()
    with pytest.raises(ManifestError, match="'bias' is trained by an optimizer, Adam, that the Learner was not given"):
        toy.train()
    toy.learner.close()
    with pytest.raises(ManifestError, match="failed before: Parameter 'bias' is trained by an optimizer"):
        with_left_out_optimizer(cluster, checkpoint_dir=tmp_path / "own")


def test_another_optimizer_may_calibrate_the_model_after_the_last_step(cluster):
    cluster.start_outer()
    toy, left_out = with_left_out_optimizer(cluster)
    toy.train()
    left_out.step()
    assert toy.learner.drain()
    toy.learner.close()


def test_a_restart_does_not_forget_that_the_script_unfreezes_a_layer(cluster, tmp_path):
    def start():
        model = nn.Sequential(nn.Linear(4, 2), nn.Linear(2, 1))
        nn.init.zeros_(model[0].bias).requires_grad_(False)
        toy = cluster.make(model=model, checkpoint_dir=tmp_path / "own")
        toy.learner.start()
        return toy

    first = start()
    first.model.requires_grad_(True)
    with pytest.raises(ManifestError, match="frozen or absent"):
        first.train(8)
    first.learner.close()
    with pytest.raises(ManifestError, match=r"failed before: Parameter '0.bias'.*delete .*refused-change.txt"):
        start()
    (tmp_path / "own" / "refused-change.txt").unlink()
    start().learner.close()


def test_a_background_check_during_a_swap_of_frozen_values_is_harmless(toy):
    watch, own = toy.learner.engine.options.checks._audit, copy.deepcopy(toy.model.state_dict())
    load(toy.model, {name: values + 1 for name, values in own.items()})
    watch.find_suspects()
    assert watch.suspects == {"0.bias"}
    load(toy.model, own)
    toy.train()
    toy.model[0].bias.add_(1)
    watch.find_suspects()
    with pytest.raises(ManifestError, match="frozen and was changed"):
        toy.train()


def test_a_backup_is_recognised_after_many_calls_of_state_dict(toy):
    own = copy.deepcopy(toy.model.state_dict())
    write(toy.model, toy.old)
    for _ in range(20):
        toy.model.state_dict()
    load(toy.model, own)
    toy.train()
    assert toy.learner.num_steps == 3


@pytest.mark.parametrize("swap_out", [load, write])
def test_a_backup_of_named_parameters_may_be_restored(toy, swap_out):
    toy.learner.wait_for_snapshot()
    own = copy.deepcopy(dict(toy.model.named_parameters()))
    write(toy.model, toy.old)
    swap_out(toy.model, own)
    toy.train()
    assert toy.learner.num_steps == 3


@pytest.mark.parametrize("call", ["train", "drain"])
def test_weights_that_were_saved_during_a_swap_may_not_be_loaded(toy, call):
    toy.learner.wait_for_snapshot()
    own = copy.deepcopy(dict(toy.model.named_parameters()))
    write(toy.model, toy.old)
    saved = copy.deepcopy(toy.model.state_dict())
    write(toy.model, own)
    load(toy.model, saved)
    with pytest.raises(UsageError, match=r"call drain\(\) before loading"):
        {"train": toy.train, "drain": toy.learner.drain}[call]()
