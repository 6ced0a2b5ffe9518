"""A learner reports the decay that it knows exactly, and thins any other."""

import math
from functools import partial

import pytest
import torch
from torch import nn, optim

from isles.proto.errors import UsageError
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.rules.choices import decay_lengthening
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from isles.workers.learner.optimizers.step_scaling import StepScaler
from isles.workers.learner.sync.decay import add_steps, join_ranks
from isles.workers.trainer.optim.muon import Muon

RATE, DECAY = 0.002, 0.1


class Lion(optim.Optimizer):
    def __init__(self, params, lr, weight_decay):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for one in (one for one in group["params"] if one.grad is not None):
                self.move(one, group["lr"], group["weight_decay"])

    def move(self, weight, rate, decay):
        assert decay, "LAMB has another rule without a decay"
        weight.sub_(rate * (weight.grad.sign() + decay * weight))


class Wrapper(optim.Optimizer):
    """Shares the groups of an AdamW, and has no hooks."""

    def __init__(self, params, **settings):
        self.inner = optim.AdamW(params, **settings)
        self.param_groups = self.inner.param_groups

    def step(self):
        self.inner.step()


class Composite(Lion):
    """Moves the first tensor itself, and leaves the others to an AdamW."""

    def __init__(self, params, **settings):
        super().__init__(params[:1], **settings)
        self.inner = optim.AdamW(params[1:], **settings)

    def step(self):
        super().step()
        self.inner.step()


class Renamed(optim.AdamW):
    pass


class Counting(optim.AdamW):
    num_calls = 0

    def step(self, closure=None):
        Counting.num_calls += 1
        return super().step(closure)


class Duck:
    """No `Optimizer`, so it has no hooks."""

    def __init__(self, params, **settings):
        self.param_groups = [{"params": params, **settings}]


@pytest.fixture(autouse=True)
def _keep_the_limit_of_graphs():
    with torch.compiler.config.patch(recompile_limit=torch.compiler.config.recompile_limit):
        yield


class Watched:
    """Matrices in two fragments, whose gradient is zero, so that only the decay moves them."""

    def __init__(self, make, groups=list, dtype="float32", decay=DECAY):
        self.weights = {name: nn.Parameter(torch.ones(4, 4, dtype=getattr(torch, dtype))) for name in "abc"}
        self.optimizer = make(groups(self.weights.values()), lr=RATE, weight_decay=decay)
        self.manifest = Manifest.build([TensorSpec(name, (4, 4), dtype, "parameter") for name in "abc"], {}, 2)
        self.watch = DecayWatch(self.optimizer if isinstance(self.optimizer, list) else [self.optimizer])
        self.watch.start(self.manifest, self.weights)

    def give_gradients(self, names="abc"):
        for name, weight in self.weights.items():
            weight.grad = torch.zeros_like(weight) if name in names else None

    def train(self, num_steps, names="abc"):
        self.give_gradients(names)
        for _ in range(num_steps):
            self.optimizer.step()

    def reported(self):
        found = dict.fromkeys("abc", 0.0)
        for fragment, decay in enumerate(add_steps([(), ()], self.watch.take())):
            found |= {one.name: own for one, own in zip(self.manifest.slices(fragment), decay, strict=False)}
        return list(found.values())

    def applied(self):
        return [-math.log(weight[0, 0].item()) for weight in self.weights.values()]

    def check(self, expected):
        assert self.applied() == pytest.approx(expected, rel=2e-3)
        assert self.reported() == pytest.approx(expected, rel=2e-3)

    def train_in_run(self, num_steps, lengthening=4, step=None, **state):
        """Step as a learner does. Return the decay that each tensor has reported."""
        self.give_gradients()
        reports = []
        for _ in range(num_steps):
            self.watch.follow(lengthening, float, **state)
            (step or self.optimizer.step)()
            reports.append(self.reported())
        return [sum(one) for one in zip(*reports, strict=True)]


@pytest.mark.parametrize(
    "make",
    [
        optim.AdamW,
        partial(optim.AdamW, fused=True),
        partial(optim.RAdam, decoupled_weight_decay=True),
        optim.Adafactor,
        optim.SGD,
        Muon,
        optim.Muon,
        Renamed,
        Wrapper,
    ],
)
def test_decoupled_decay_is_what_a_weight_without_a_gradient_loses(make):
    run = Watched(make)
    assert run.train_in_run(20) == pytest.approx([20 * RATE * DECAY] * 3, rel=2e-3)
    assert run.applied() == pytest.approx([20 * RATE * DECAY] * 3, rel=2e-3)


@pytest.mark.parametrize("options", [{}, {"nesterov": True}, {"dampening": 0.5}])
def test_the_decay_of_sgd_is_lengthened_by_its_momentum(options):
    run = Watched(partial(optim.SGD, momentum=0.8, **options))
    reported = run.train_in_run(150)
    assert run.applied()[0] > 2 * 150 * RATE * DECAY
    assert reported == pytest.approx(run.applied(), rel=0.03)


@pytest.mark.parametrize("make", [optim.Adam, optim.NAdam, partial(optim.RMSprop, momentum=0.9), optim.Adagrad])
def test_a_decay_that_is_a_term_of_the_loss_is_left_alone(make):
    run, alone = Watched(make), Watched(make)
    alone.watch.close()
    alone.train(8)
    assert (run.train_in_run(8), run.applied()) == ([0, 0, 0], alone.applied())


@pytest.mark.parametrize("lengthening", [1, 1.25, 4, 10])
@pytest.mark.parametrize("make", [Lion, Counting, optim.ASGD])
def test_the_decay_of_an_unknown_rule_is_divided_by_what_the_outer_multiplies_it_with(make, lengthening):
    run = Watched(make)
    assert run.train_in_run(101, lengthening) == [0, 0, 0]
    assert run.applied() == pytest.approx([100 * RATE * DECAY / lengthening] * 3, abs=1.2 * RATE * DECAY)
    assert run.optimizer.param_groups[0]["weight_decay"] == DECAY


@pytest.mark.long
def test_so_is_that_of_the_trainers_8_bit_adamw():
    from isles.workers.trainer.optim.adamw_8bit import AdamW8bitWithEmbeddings

    run = Watched(partial(AdamW8bitWithEmbeddings, nn.Module()))
    assert run.train_in_run(20) == [0, 0, 0]
    assert run.applied() == pytest.approx([5 * RATE * DECAY] * 3, rel=2e-3)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_16_bit_weights_decay_in_fewer_steps_which_round_as_on_one_machine(dtype):
    """A quarter of this decay would be rounded away in bfloat16."""
    run, alone = (Watched(partial(optim.AdamW, fused=True), dtype=dtype, decay=2.5) for _ in range(2))
    alone.train(5)
    assert run.train_in_run(28) == [0, 0, 0]
    assert run.applied() == alone.applied() > [0, 0, 0]


def test_a_wrapper_that_may_return_to_earlier_weights_has_its_decay_thinned():
    run = Watched(Wrapper)
    assert run.train_in_run(20, has_copies=True) == [0, 0, 0]
    assert run.applied() == pytest.approx([5 * RATE * DECAY] * 3, rel=2e-3)


def test_only_a_tensor_without_a_report_is_thinned_and_only_while_it_has_none():
    run, whole = Watched(optim.AdamW), 20 * RATE * DECAY
    scaler = StepScaler([run.optimizer])
    scaler.start(limit=1.0, local_tensors=[run.weights["c"]])
    scaler.follow(2, RATE)
    assert run.train_in_run(20, unreported=[0]) == pytest.approx([whole / 2, 2 * whole, whole], rel=2e-3)
    assert run.applied() == pytest.approx([whole / 2, 2 * whole, whole], rel=2e-3)
    assert [(len(one["params"]), one["lr"], one["weight_decay"]) for one in run.optimizer.param_groups] == [
        (3, RATE, DECAY)
    ]
    assert run.train_in_run(20) == pytest.approx([2 * whole, 2 * whole, whole], rel=2e-3)
    scaler.close()
    run.watch.close()


def test_a_wrappers_own_decay_is_thinned_and_that_of_its_adamw_reported():
    run, whole = Watched(Composite), 20 * RATE * DECAY
    assert run.train_in_run(20) == pytest.approx([0, whole, whole], rel=2e-3)
    assert run.applied() == pytest.approx([whole / 4, whole, whole], rel=2e-3)


def test_a_group_of_local_tensors_keeps_its_whole_decay():
    local = nn.Parameter(torch.ones(()))
    local.grad = torch.zeros(())
    run = Watched(Lion, groups=lambda weights: [{"params": list(weights)}, {"params": [local]}])
    run.train_in_run(20)
    assert -math.log(local.item()) == pytest.approx(4 * run.applied()[0], rel=2e-3)


def test_the_whole_decay_returns_when_the_outer_no_longer_lengthens_the_deltas():
    run = Watched(Lion)
    run.train_in_run(2)
    run.train_in_run(11, lengthening=1)
    assert run.applied()[0] == pytest.approx(11 * RATE * DECAY, rel=2e-3)


def test_only_the_script_calls_its_optimizers_step():
    Counting.num_calls = 0
    Watched(Counting).train_in_run(20)
    assert Counting.num_calls == 20


def test_the_script_sees_its_own_decay_in_a_closure_and_after_an_error():
    run, seen = Watched(Counting), []
    run.train_in_run(
        20, step=lambda: run.optimizer.step(lambda: seen.append(run.optimizer.param_groups[0]["weight_decay"]))
    )
    assert seen == [DECAY] * 20
    assert run.applied()[0] == pytest.approx(5 * RATE * DECAY, rel=2e-3)
    run.train_in_run(1)
    run.weights["a"].grad = run.weights["a"].grad.to_sparse()
    with pytest.raises(RuntimeError, match="sparse"):
        run.optimizer.step()
    assert run.optimizer.state_dict()["param_groups"][0]["weight_decay"] == DECAY


def test_thinning_outlasts_a_loaded_state_and_ends_with_the_watch():
    run, limit = Watched(Lion), torch.compiler.config.recompile_limit
    run.train_in_run(1)
    run.optimizer.load_state_dict(run.optimizer.state_dict())
    run.train_in_run(2)
    assert run.applied()[0] == pytest.approx(RATE * DECAY, rel=2e-3)
    run.watch.close()
    run.train(1)
    assert run.applied()[0] == pytest.approx(2 * RATE * DECAY, rel=2e-3)
    assert ("step" in vars(run.optimizer), torch.compiler.config.recompile_limit) == (False, limit)


@pytest.mark.parametrize(
    ("rule", "rate", "momentum", "weights", "expected"),
    [
        ("rda", 0.6, 0.7, [1, 1, 1, 1], 4),
        ("rda", 0.6, 0.7, [1, 1e-3], 2),
        ("rda", 0.15, 0.7, [1, 1], 1),
        ("mean", 1.2, 0.5, [1, 1, 1, 1], 1),
        ("rda", 0.7, None, [1, 1, 1, 1], 1),
    ],
)
def test_the_lengthening_is_the_outers_gain_times_that_of_rda(rule, rate, momentum, weights, expected):
    inputs = tuple(MergeInput.model_construct(weight=weight) for weight in weights)
    recipe = MergeRecord.model_construct(ingredients=inputs, merge_rule=rule, learning_rate=rate, momentum=momentum)
    assert decay_lengthening(recipe) == pytest.approx(expected)


def refused_step(run, lengthening=4, num_steps=10_000, **state):
    """Return the step of the run at which it is refused, if any. The optimizer's steps are replayed unseen."""
    for step in range(1, num_steps + 1):
        try:
            run.watch.follow(lengthening, lambda step=step: step / num_steps, **state)
        except UsageError:
            return step
    return None


@pytest.mark.parametrize("make", [Duck, partial(optim.AdamW, capturable=True)])
def test_a_harmful_decay_that_runs_no_hooks_is_refused_early(make):
    assert refused_step(Watched(make)) == 128
    assert refused_step(Watched(make, decay=DECAY / 100)) is None
    assert refused_step(Watched(make), lengthening=1) is None
    assert refused_step(Watched(make), may_refuse=False) is None


def test_an_optimizer_that_rests_or_runs_its_hooks_is_not_refused():
    assert refused_step(Watched(optim.AdamW)) is None
    run = Watched(Lion, decay=1)
    run.optimizer.param_groups[0]["capturable"] = True
    assert run.train_in_run(200) == [0, 0, 0]


def test_each_group_has_its_own_decay_and_a_tensor_without_a_gradient_none():
    def groups(weights):
        return [{"params": [one], "weight_decay": decay} for one, decay in zip(weights, (0.1, 0, 0.5), strict=True)]

    run = Watched(optim.AdamW, groups=groups)
    run.train(10)
    run.optimizer.param_groups[0]["lr"] *= 3
    run.train(10, "ab")
    run.check([0.008, 0, 0.01])


def test_a_tensor_that_joins_the_optimizer_later_counts():
    run = Watched(optim.AdamW, groups=lambda weights: list(weights)[:2])
    run.train(10)
    run.optimizer.add_param_group({"params": [run.weights["c"]]})
    run.train(10)
    run.check([0.004, 0.004, 0.002])


def test_the_factor_of_step_scaling_counts_also_with_a_closure():
    run = Watched(optim.AdamW)
    scaler = StepScaler([run.optimizer])
    scaler.start(limit=1.0)
    scaler.follow(4, RATE)
    for _ in range(10):
        run.optimizer.step(run.give_gradients)
        run.optimizer.zero_grad()
    run.check([40 * RATE * DECAY] * 3)


@pytest.mark.parametrize("is_fused", [False, True])
def test_a_step_that_a_grad_scaler_skips_has_no_decay(is_fused):
    run, scaler = Watched(partial(optim.AdamW, fused=is_fused)), torch.amp.GradScaler("cpu")
    for factor in (0, math.inf, 0):
        run.optimizer.zero_grad()
        scaler.scale(factor * sum(weight.sum() for weight in run.weights.values())).backward()
        scaler.step(run.optimizer)
        scaler.update()
    run.check([2 * RATE * DECAY] * 3)


@pytest.mark.long
def test_a_compiled_update_has_room_for_the_graphs_of_both_decays():
    @torch.compile(dynamic=False, fullgraph=True, backend="eager")
    def update(weight, decay):
        weight.mul_(1 - RATE * decay)

    class Compiled(Lion):
        def move(self, weight, rate, decay):
            update(weight.data, decay)

    with torch.compiler.config.patch(recompile_limit=1):
        run = Watched(Compiled)
        run.train_in_run(20)
        run.watch.close()
    assert run.applied() == pytest.approx([5 * RATE * DECAY] * 3, rel=2e-3)


@pytest.mark.long
@pytest.mark.parametrize(("has_copies", "reported", "applied"), [(False, 20, 20), (True, 0, 5)])
def test_one_compiled_function_may_step_several_optimizers(has_copies, reported, applied):
    graphs, run = [], Watched(lambda params, **rest: [optim.AdamW(part, **rest) for part in (params[:1], params[1:])])

    @torch.compile(backend=lambda graph, _: graphs.append(graph) or graph)
    def step():
        for optimizer in run.optimizer:
            optimizer.step()

    found = run.train_in_run(20, step=step, has_copies=has_copies)
    assert found == pytest.approx([reported * RATE * DECAY] * 3, rel=2e-3)
    assert run.applied() == pytest.approx([applied * RATE * DECAY] * 3, rel=2e-3)
    num_graphs = len(graphs)
    run.train_in_run(20, 3, step, has_copies=has_copies)
    assert len(graphs) == num_graphs
    run.watch.close()


@pytest.mark.long
def test_a_compiled_step_counts_and_is_compiled_once():
    graphs, run = [], Watched(lambda params, lr, **rest: optim.AdamW(params, torch.tensor(lr), **rest))
    step = torch.compile(run.optimizer.step, backend=lambda graph, _: graphs.append(graph) or graph)
    run.give_gradients()
    reported = 0.0
    for _ in range(10):
        step()
        reported += run.reported()[0]
    assert reported == pytest.approx(run.applied()[0], rel=2e-3)
    assert len(graphs) == 1


def test_a_closed_watch_counts_nothing():
    run = Watched(optim.AdamW)
    run.watch.close()
    run.train(1)
    assert run.reported() == [0, 0, 0]


def test_ranks_add_their_own_tensors_and_count_shared_ones_once():
    assert add_steps([()], join_ranks([{0: 0.5, 1: 0.5}, {0: 0.5, 1: 0.25}, {2: 0.25}])) == [(0.5, 0.375, 0.25)]
