"""A learner reports the decay that its optimizer really applied, whatever its rule, and never much more."""

import copy
import math
import random
from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from torch import distributed as dist
from torch import nn, optim
from torch.optim.optimizer import register_optimizer_step_post_hook

from isles.proto.run.manifest import Manifest, TensorSpec
from isles.workers.learner.optimizers.decay_probe import DecayProbe
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from isles.workers.learner.optimizers.step_scaling import StepScaler
from isles.workers.learner.sync.decay import add_steps, join_ranks
from isles.workers.trainer.optim.muon import Muon

RATE, DECAY = 0.002, 0.1


class Lion(optim.Optimizer):
    """Needs its rate as an argument. Subclasses change how a weight moves."""

    def __init__(self, params, lr, weight_decay):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for one in (one for one in group["params"] if one.grad is not None):
                self.move(one, group["lr"], group["weight_decay"] * getattr(one, "decay_multiplier", 1))

    def move(self, weight, rate, decay):
        weight.sub_(rate * (weight.grad.sign() + decay * weight))


class Cautious(Lion):
    def move(self, weight, rate, decay):
        super().move(weight, rate, decay * (weight * weight.grad > 0))


class UnscaledDecay(Lion):
    """Its decay does not depend on the rate."""

    def move(self, weight, rate, decay):
        super().move(weight, rate, decay / 100 / rate)


class Corrected(Lion):
    """Its decay has the factor rate / peak rate."""

    def move(self, weight, rate, decay):
        super().move(weight, rate, decay * rate / self.defaults["lr"])


class IdleAtFirst(Lion):
    """Like SOAP and ADOPT."""

    def move(self, weight, rate, decay):
        if self.state[weight]:
            super().move(weight, rate, decay)
        self.state[weight]["has_begun"] = True


class ClippedLamb(Lion):
    """Like timm's, it has a trust ratio only if it has a decay."""

    def move(self, weight, rate, decay):
        trust = (weight.norm() / (weight.grad.sign() + decay * weight).norm()).clamp(max=1) if decay else 1
        super().move(weight, rate * trust, decay)


class Projected(Lion):
    """Like AdamP, it weakens the decay where the gradient is orthogonal to each row."""

    def move(self, weight, rate, decay):
        is_orthogonal = torch.cosine_similarity(weight, weight.grad).abs().max() < 0.01
        super().move(weight, rate, decay * (0.1 if is_orthogonal else 1))


class Stochastic(Lion):
    """Rounds its result to bfloat16 at random."""

    def move(self, weight, rate, decay):
        exact = weight.float() * (1 - rate * decay) - rate * weight.grad.sign()
        bits = exact.view(torch.int32) + torch.randint(1 << 16, weight.shape, dtype=torch.int32)
        weight.copy_((bits & -(1 << 16)).view(torch.float32))


class NeedsItsModel(Lion):
    def __init__(self, params, **settings):
        super().__init__(params, **settings)
        self.names = dict.fromkeys(params, "name")

    def move(self, weight, rate, decay):
        assert weight in self.names
        super().move(weight, rate, decay)


class MasterWeights(Lion):
    def move(self, weight, rate, decay):
        exact = self.state[weight].setdefault("master", weight.detach().float().flatten().clone())
        exact.sub_(rate * (weight.grad.flatten().sign() + decay * exact))
        weight.copy_(exact.view(weight.shape))


class HiddenMasterWeights(Lion):
    def __init__(self, params, **settings):
        super().__init__(params, **{"lr": RATE, "weight_decay": DECAY} | settings)
        self.masters = {one: one.detach().clone() for one in self.param_groups[0]["params"]}

    def move(self, weight, rate, decay):
        weight.copy_(self.masters[weight].mul_(1 - rate * decay))


class Ranger(Lion):
    """Goes back halfway to its slow weights at every sixth step."""

    def move(self, weight, rate, decay):
        state = self.state[weight]
        slow, state["step"] = state.setdefault("slow", weight.clone()), state.get("step", 0) + 1
        super().move(weight, rate, decay)
        if state["step"] % 6 == 0:
            weight.copy_(slow.lerp_(weight, 0.5))


class Averaging(Lion):
    """Keeps a copy that has no effect on the steps."""

    def move(self, weight, rate, decay):
        self.state[weight].setdefault("mean", weight.clone()).lerp_(weight, 0.01)
        super().move(weight, rate, decay)


class Lookahead(optim.Optimizer):
    """A wrapper that goes back halfway to its slow weights."""

    def __init__(self, params, **settings):
        self.inner = optim.AdamW(params, **settings)
        self.param_groups, self.state = self.inner.param_groups, {one: {"old": one.data.clone()} for one in params}

    def step(self):
        self.inner.step()
        for one, state in self.state.items():
            one.data.copy_(state["old"].lerp_(one.data, 0.5))


class Sam(Lookahead):
    """Its copy only undoes a trial step."""

    def step(self):
        for one, state in self.state.items():
            one.data = state["old"] = one.data.clone()
        self.inner.step()


class Subclass(optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


def watch_of(optimizer, weights, num_fragments=1):
    specs = [TensorSpec(name, tuple(one.shape), "float32", "parameter") for name, one in weights.items()]
    watch, manifest = DecayWatch([optimizer]), Manifest.build(specs, {}, num_fragments)
    watch.start(manifest, weights)
    return watch, manifest


class Watched:
    """Matrices in two fragments, whose gradient is zero, so that only the decay moves them."""

    def __init__(self, make, groups=list):
        self.weights = {name: nn.Parameter(torch.ones(4, 4)) for name in "abc"}
        self.optimizer = make(groups(self.weights.values()), lr=RATE, weight_decay=DECAY)
        self.watch, self.manifest = watch_of(self.optimizer, self.weights, 2)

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


def shares(make, rate=RATE, decay=DECAY, dtype=torch.float32, num_steps=60, schedule=lambda step: 1):
    """Train weights of size 0.03 on noise. Return the reported and the real decay, over the sum of rate times decay.

    The real decay of a step is what the same step without it would have left.
    """
    source = torch.Generator().manual_seed(1)
    weight, other = (nn.Parameter(0.03 * torch.randn(96, 96, generator=source).to(dtype)) for _ in range(2))
    optimizer, plain = make([weight], lr=rate, weight_decay=decay), make([other], lr=rate, weight_decay=1e-12)
    watch, _ = watch_of(optimizer, {"a": weight})
    reported = real = due = 0.0
    for step in range(num_steps):
        first = weight.detach().clone().double()
        other.data.copy_(weight)
        weight.grad = (0.01 * torch.randn(96, 96, generator=source)).to(dtype)
        other.grad = weight.grad.clone()
        for one in (optimizer, plain):
            one.param_groups[0]["lr"] = rate * schedule(step)
            torch.manual_seed(step)
            one.step()
        real += (((other - weight).detach() * first).sum() / first.square().sum()).item()
        reported, due = reported + sum(watch.take().values()), due + rate * schedule(step) * decay
    return reported / due, real / due


@pytest.mark.parametrize(
    "make",
    [
        optim.AdamW,
        partial(optim.AdamW, fused=True),
        partial(optim.RAdam, decoupled_weight_decay=True),
        optim.Adafactor,
        optim.SGD,
        Muon,
        Lion,
        Subclass,
    ],
)
def test_decoupled_decay_is_what_a_weight_without_a_gradient_loses(make):
    run = Watched(make)
    run.train(20)
    run.check([20 * RATE * DECAY] * 3)


@pytest.mark.long
def test_the_trainers_8_bit_adamw_is_measured():
    from isles.workers.trainer.optim.adamw_8bit import AdamW8bitWithEmbeddings

    run = Watched(partial(AdamW8bitWithEmbeddings, nn.Module()))
    run.train(20)
    run.check([20 * RATE * DECAY] * 3)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (IdleAtFirst, 0.98),
        (Cautious, 0.5),
        (ClippedLamb, 0.03),
        (UnscaledDecay, 5),
        (optim.Muon, 1),
        (Averaging, 1),
        (Sam, 1),
    ],
)
def test_another_rule_is_measured(make, expected):
    reported, real = shares(make)
    assert real == pytest.approx(expected, rel=0.1)
    assert reported == pytest.approx(real, rel=0.05)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_decay_of_master_weights_is_not_rounded_away(dtype):
    assert shares(MasterWeights, dtype=dtype)[0] == pytest.approx(1, abs=0.15)


@pytest.mark.parametrize("make", [HiddenMasterWeights, Ranger, Lookahead])
def test_an_optimizer_that_returns_to_earlier_weights_reports_none(make):
    assert shares(make)[0] == 0


@pytest.mark.parametrize(("make", "before", "after"), [(UnscaledDecay, 0.01, 1), (Corrected, 1, 0.1)])
def test_a_jump_of_the_rate_is_measured_at_once(make, before, after):
    reported, real = shares(make, 0.01, num_steps=200, schedule=lambda step: before if step < 190 else after)
    assert reported == pytest.approx(real, rel=1e-3)


def test_a_corrected_decay_follows_the_schedule():
    reported, real = shares(Corrected, 0.01, schedule=lambda step: 0.5 - step / 130)
    assert real < 0.4
    assert reported == pytest.approx(real, rel=0.03)


@pytest.mark.parametrize("options", [{}, {"nesterov": True}, {"dampening": 0.5}])
def test_the_decay_of_sgd_is_lengthened_by_its_momentum(options):
    reported, real = shares(partial(optim.SGD, momentum=0.8, **options))
    assert real > 2
    assert reported == pytest.approx(real, rel=0.03)


@pytest.mark.parametrize("growth", [0.98, 1.02])
def test_the_decay_through_a_momentum_follows_the_size_of_the_weights(growth):
    run = Watched(partial(optim.SGD, momentum=0.9))
    run.train(300)
    run.reported()
    for _ in range(100):
        for weight in run.weights.values():
            weight.data *= growth
        run.train(1)
        last = run.reported()[0]
    assert last == pytest.approx(10 * RATE * DECAY, rel=0.02)


@pytest.mark.parametrize(
    ("make", "rate", "expected", "withheld"),
    [
        (partial(optim.AdamW, fused=True), 2e-3, 0.9, 0),
        (partial(optim.AdamW, fused=True), 3e-4, 0.6, 0.2),  # the largest weights keep less than typical ones
        (partial(optim.AdamW, fused=True), 2e-6, 0, 0),
        (optim.AdamW, 2e-3, 0, 0),
        (Stochastic, 3e-4, 1, 0),
    ],
)
def test_in_16_bits_only_the_decay_that_survives_rounding_counts(make, rate, expected, withheld):
    reported, real = shares(make, rate, 0.3, torch.bfloat16)
    assert real == pytest.approx(expected, abs=0.15)
    assert reported == pytest.approx(real - withheld, abs=0.1)


@pytest.mark.parametrize(("dtype", "expected"), [(torch.bfloat16, 0), (torch.float32, 1)])
def test_no_decay_is_reported_that_the_largest_weights_lose_to_rounding(dtype, expected):
    """The outer would enlarge them in every round."""
    source = torch.Generator().manual_seed(1)
    weights = {name: nn.Parameter(0.03 * torch.randn(96, 96, generator=source).to(dtype)) for name in "abcdef"}
    weights["b"].data[5, 5] = 6
    optimizer = optim.AdamW(weights.values(), 0.002, weight_decay=0.3, fused=True)
    watch, _ = watch_of(optimizer, weights)
    for _ in range(20):
        for one in weights.values():
            one.grad = torch.randn(96, 96, generator=source).to(dtype)
        optimizer.step()
    assert (weights["b"][5, 5] == 6) == (not expected)
    assert max(watch.take().values()) == pytest.approx(expected * 20 * 0.002 * 0.3, abs=5e-4)


@pytest.mark.parametrize("make", [optim.Adam, partial(optim.RMSprop, momentum=0.9), optim.Adagrad, Projected])
def test_a_decay_that_depends_on_the_gradient_is_understated(make):
    reported, real = shares(make, decay=0.01)
    assert reported < 0.2 * real


def test_an_optimizer_that_cannot_step_without_its_model_reports_none():
    run = Watched(NeedsItsModel)
    run.train(3)
    assert run.reported() == [0, 0, 0]


def test_a_tensor_with_a_multiplier_of_its_own_is_measured_apart():
    def groups(weights):
        *others, last = weights
        last.decay_multiplier = 3
        return [*others, last]

    run = Watched(Lion, groups=groups)
    run.train(20)
    run.check([0.004, 0.004, 0.012])


def test_each_group_has_its_own_decay_and_a_tensor_without_a_gradient_none():
    def groups(weights):
        return [{"params": [one], "weight_decay": decay} for one, decay in zip(weights, (0.1, 0, 0.5), strict=True)]

    run = Watched(optim.AdamW, groups=groups)
    run.train(10)
    run.optimizer.param_groups[0]["lr"] *= 3
    run.train(10, "ab")
    run.check([0.008, 0, 0.01])


def test_a_sparse_gradient_has_no_decay_of_the_whole_tensor():
    run = Watched(Lion)
    run.give_gradients()
    run.weights["b"].grad = run.weights["b"].grad.to_sparse()
    run.optimizer.move = lambda *_: None
    run.optimizer.step()
    assert run.reported() == pytest.approx([RATE * DECAY, 0, RATE * DECAY], rel=2e-3)


def test_a_probe_copies_no_layer_of_a_group():
    class Layer(nn.Module):
        def __deepcopy__(self, memo):
            raise MemoryError

    run = Watched(optim.AdamW, groups=lambda weights: [{"params": list(weights), "layers": [Layer()]}])
    run.train(20)
    run.check([20 * RATE * DECAY] * 3)


@pytest.fixture
def collective():
    """An optimizer whose step calls the other ranks, and the list of its calls that went through."""
    calls = []

    class Collective(Lion):
        def step(self):
            dist.all_reduce(torch.zeros(1))
            calls.append(self)
            super().step()

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield Collective, calls
    dist.destroy_process_group()


def test_the_collectives_of_a_probe_do_not_depend_on_a_ranks_gradients(collective):
    (make, calls), counts = collective, []
    for names in ("", "abc"):
        run = Watched(make)
        run.train(20, names)
        run.check([20 * RATE * DECAY if names else 0] * 3)
        counts.append(len(calls) - sum(counts))
    assert counts[0] == counts[1] > 20


def test_a_rank_that_steps_only_some_tensors_calls_no_other_rank_to_measure(collective):
    make, calls = collective
    run, quiet = (Watched(one, groups=lambda weights: list(weights)[:2]) for one in (make, Lion))
    run.train(20)
    assert (run.reported(), calls) == ([0, 0, 0], [run.optimizer] * 20)
    quiet.train(20)
    quiet.check([0.004, 0.004, 0])


def test_a_tensor_that_joins_the_optimizer_later_counts():
    run = Watched(optim.AdamW, groups=lambda weights: list(weights)[:2])
    run.train(10)
    run.optimizer.add_param_group({"params": [run.weights["c"]]})
    run.train(10)
    run.check([0.004, 0.004, 0.002])


def test_a_group_for_each_tensor_needs_few_probes_and_ever_fewer_measurements(monkeypatch):
    probes, measure = Counter(), DecayProbe.measure
    monkeypatch.setattr(DecayProbe, "measure", lambda probe, *rest: probes.update([probe]) or measure(probe, *rest))
    weights = {f"w{at:03}": nn.Parameter(torch.ones(2, 2)) for at in range(40)}
    groups = [{"params": [one], "name": name, "lr": 0.01 + 1e-4 * int(name[1:])} for name, one in weights.items()]
    optimizer, decay = Lion(groups, RATE, DECAY), [()]
    watch, _ = watch_of(optimizer, weights)
    for one in weights.values():
        one.grad = torch.zeros(2, 2)
    for _ in range(200):
        optimizer.step()
        decay = add_steps(decay, watch.take())
    assert decay[0] == pytest.approx([-math.log(one[0, 0].item()) for one in weights.values()], rel=1e-3)
    assert len(probes) == 1
    assert probes.total() < 60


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


@pytest.mark.slow
def test_a_compiled_update_gets_no_further_graph():
    graphs = []

    @torch.compile(dynamic=False, fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph)
    def update(weight, share):
        weight.mul_(1 - share)

    class Compiled(Lion):
        def move(self, weight, rate, decay):
            update(weight, torch.tensor(rate * decay))

    run = Watched(Compiled)
    run.train(20)
    run.check([20 * RATE * DECAY] * 3)
    assert len(graphs) == 1


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")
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


def test_measuring_changes_neither_the_optimizer_nor_the_random_numbers_and_calls_no_hook():
    weight, calls = nn.Parameter(torch.ones(4, 4, dtype=torch.bfloat16)), []
    optimizer = Stochastic([weight], torch.tensor(RATE), DECAY)
    watch, _ = watch_of(optimizer, {"a": weight})
    weight.grad = torch.ones_like(weight)
    optimizer.step()
    before, generator = copy.deepcopy((optimizer.state_dict(), weight.tolist())), torch.get_rng_state()
    with register_optimizer_step_post_hook(lambda *_: calls.append(1)):
        assert watch.take()[0] > 0
    assert ((optimizer.state_dict(), weight.tolist()), calls) == (before, [])
    assert torch.equal(torch.get_rng_state(), generator)


def test_measuring_draws_no_number_from_python_or_numpy():
    class Drawing(Lion):
        def move(self, weight, rate, decay):
            super().move(weight, rate, decay)
            weight.add_(random.random() + np.random.random())

    run = Watched(Drawing)
    run.train(1)
    before = random.getstate(), np.random.get_state()[2]
    assert run.reported() == pytest.approx([RATE * DECAY] * 3, rel=0.01)
    assert (random.getstate(), np.random.get_state()[2]) == before


def test_a_closed_watch_counts_nothing():
    run = Watched(optim.AdamW)
    run.watch.close()
    run.train(1)
    assert run.reported() == [0, 0, 0]


def test_ranks_add_their_own_tensors_and_count_shared_ones_once():
    assert add_steps([()], join_ranks([{0: 0.5, 1: 0.5}, {0: 0.5, 1: 0.25}, {2: 0.25}])) == [(0.5, 0.375, 0.25)]
