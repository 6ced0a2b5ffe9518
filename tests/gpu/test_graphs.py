"""Steps that a CUDA graph replays are counted, and keep the rules of eager ones. `--real-gpu` uses real graphs."""

import math

import pytest
import torch
from integration.learner.conftest import make_cluster  # noqa: F401 - fixture
from torch import nn
from torch.utils.data import DataLoader

from isles import Learner
from isles.proto.errors import ScriptError
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.loop.last_pass import unchanged
from isles.workers.learner.loop.passes import Passes
from isles.workers.learner.optimizers.copies import OptimizerParamCopies
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from isles.workers.learner.optimizers.step_scaling import StepScaler
from support import recorded_graph
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.filterwarnings("ignore:This instance was constructed with capturable")

RATE, DECAY = 0.002, 0.1


@pytest.fixture(autouse=True)
def _graphs(is_emulated, monkeypatch):
    if is_emulated:
        recorded_graph.install(monkeypatch)


def capture(step, num_warm_steps=1):
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        for _ in range(num_warm_steps):
            step()
    torch.cuda.current_stream().wait_stream(stream)
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        step()
    return graph


def adamw(parameters, rate=RATE, decay=DECAY):
    return torch.optim.AdamW(parameters, rate, weight_decay=decay, fused=True, capturable=True)


class Weight:
    """One matrix with a constant gradient. At 0, only the decay moves it, and otherwise Adam does so by its rate."""

    def __init__(self, gradient=0.0, dtype=torch.float32, make=adamw, **settings):
        self.values = nn.Parameter(torch.ones(4, 4, device="cuda", dtype=dtype))
        self.values.grad = torch.full_like(self.values, gradient)
        self.optimizer = make([self.values], **settings)

    def watch(self):
        watch, spec = DecayWatch([self.optimizer]), TensorSpec("a", (4, 4), str(self.values.dtype)[6:], "parameter")
        watch.start(Manifest.build([spec], {}, 1), {"a": self.values})
        return watch

    def movement(self, step):
        before = self.values[0, 0].item()
        step()
        return before - self.values[0, 0].item()


class Script:
    def __init__(self, dtype=torch.float32, decay=DECAY):
        self.model = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Linear(8, 1)).to("cuda", dtype)
        self.rate = torch.tensor(RATE, device="cuda")
        self.optimizer = adamw(self.model.parameters(), self.rate, decay)
        self.inputs = torch.randn(8, 4).to("cuda", dtype)

    def join(self, cluster, **options):
        options = {"sync": SyncSettings(num_fragments=2), "join_timeout_seconds": WAIT_SECONDS, **options}
        return Learner(self.model, self.optimizer, learner="a", connect=cluster.transport.connect, **options)

    def train(self):
        (self.model(self.inputs) - self.inputs.sum(1, keepdim=True)).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def state(self):
        return {name: one.to("cpu", copy=True) for name, one in self.model.state_dict().items()}


@pytest.mark.parametrize(
    ("loop", "captured_at"),
    [("steps", None), ("steps", 5), ("epochs", None), ("epochs", 5), ("step", 5)],
)
def test_a_loop_counts_each_replay_and_ends_on_the_final_weights(make_cluster, loop, captured_at):  # noqa: F811
    cluster, script, num_passes = make_cluster(), Script(), 0
    graph = capture(script.train) if captured_at is None else None
    learner, first = script.join(cluster, budget=Budget(tokens=24) if loop == "step" else None), script.state()

    def train():
        nonlocal graph, num_passes
        assert learner.num_steps == num_passes
        script.rate.fill_(RATE * min(1, num_passes / 4))
        graph = capture(script.train) if num_passes == captured_at else graph
        graph.replay() if graph else script.train()
        num_passes += 1
        return script.state()

    if loop == "steps":
        saved = [train() for _ in learner.steps(24)][-1]
    elif loop == "epochs":
        loader = learner.share(DataLoader(range(24), 2))
        for _ in learner.epochs(2):
            for _ in loader:
                train()
            saved = script.state()
    else:
        with learner:
            while not learner.budget_reached:
                train()
                learner.step(1)
            assert learner.load_final_weights()
        saved = script.state()
    learner.close()
    assert num_passes >= 24
    torch.testing.assert_close(saved, dict(cluster.parameters(learner.record).tensors()), rtol=0, atol=0)
    assert not torch.equal(saved["0.weight"], first["0.weight"])


@pytest.mark.parametrize("is_late", [False, True], ids=["before", "during"])
@pytest.mark.parametrize("is_tensor", [False, True], ids=["number", "tensor"])
def test_the_decay_of_replays_is_reported_at_the_rate_that_the_graph_uses(is_late, is_tensor):
    weight = Weight(rate=torch.tensor(RATE, device="cuda") if is_tensor else RATE)
    group, graph = weight.optimizer.param_groups[0], None if is_late else capture(weight.optimizer.step)
    watch, reported, first = weight.watch(), 0.0, weight.values[0, 0].item()
    for number in range(1, 11):
        group["lr"].fill_(number * RATE) if is_tensor else group.update(lr=number * RATE)
        if is_late and number == 3:
            graph = capture(weight.optimizer.step, num_warm_steps=0)
        graph.replay() if graph else weight.optimizer.step()
        reported += sum(watch.take().values())
        watch.follow(4, float)
    reported += sum(watch.take().values())
    watch.close()
    assert reported == pytest.approx(math.log(first / weight.values[0, 0].item()), rel=2e-3)
    assert reported >= 9.9 * RATE * DECAY


def test_a_capture_freezes_no_scaled_rate():
    weight = Weight(gradient=1.0, rate=1e-3, decay=0.0)
    scaler = StepScaler([weight.optimizer])
    scaler.start(limit=1.0)
    scaler.follow(4, 0.0)
    assert weight.movement(weight.optimizer.step) == pytest.approx(4e-3, rel=1e-3)
    graph = capture(weight.optimizer.step, num_warm_steps=0)
    moved = [weight.movement(step) for step in (graph.replay, weight.optimizer.step)]
    scaler.close()
    assert moved == pytest.approx([1e-3, 1e-3], rel=1e-3)
    assert scaler.factor == scaler.factor_max == 1


def test_a_capture_freezes_no_thinned_decay():
    weight = Weight(dtype=torch.bfloat16, rate=0.01, decay=10.0)
    watch = weight.watch()
    watch.follow(4, float)
    for _ in range(2):
        moved = weight.movement(weight.optimizer.step)
        watch.take()
    graph = capture(weight.optimizer.step, num_warm_steps=0)
    assert [moved, weight.movement(graph.replay)] == pytest.approx([0, 0.09], abs=0.005)
    watch.close()


@pytest.mark.parametrize(("decay", "is_refused"), [(DECAY, True), (DECAY / 100, False)])
def test_a_harmful_decay_of_16_bit_weights_is_refused_at_the_first_replay(make_cluster, decay, is_refused):  # noqa: F811
    script = Script(torch.bfloat16, decay)
    graph, learner = capture(script.train), script.join(make_cluster(), budget=Budget(tokens=100_000))
    learner.start()
    script.rate.zero_()  # as a warm-up begins
    graph.replay()
    if is_refused:
        with pytest.raises(ScriptError, match="A CUDA graph takes the steps of AdamW"):
            learner.step(10)
    else:
        learner.step(10)
    learner.close()
    assert learner.num_steps == 1


def test_a_graph_from_the_last_pass_changes_nothing_in_it_and_trains_after_it():
    script = Script()
    script.model.insert(1, nn.InstanceNorm1d(8, track_running_stats=True).cuda())
    script.inputs = torch.randn(8, 8, 4).cuda()
    before = script.state()
    with unchanged(script.model, [script.optimizer]):
        graph = capture(script.train)
        graph.replay()
        torch.testing.assert_close(script.state(), before, rtol=0, atol=0)
    graph.replay()
    assert not any(torch.equal(script.state()[name], before[name]) for name in ("0.weight", "1.running_mean"))


def test_only_a_graph_with_the_optimizers_step_ends_an_accumulation():
    weight, other, original = Weight(gradient=1.0), Weight(gradient=1.0), torch.cuda.CUDAGraph.replay
    backward, foreign = capture(lambda: weight.values.grad.add_(1)), capture(other.optimizer.step)
    update, passes, ends = capture(weight.optimizer.step), Passes([weight.optimizer]), []
    for graph in (backward, foreign, update) * 2:
        graph.replay()
        ends.append(passes.end())
    passes.close()
    assert (ends, passes.accumulation) == ([False, False, True] * 2, 3)
    assert torch.cuda.CUDAGraph.replay is original


class Momentum(torch.optim.Optimizer):
    """Can be captured, and has no flag that says so."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for one in self.param_groups[0]["params"]:
            if not self.state[one]:
                self.state[one]["mean"] = torch.zeros_like(one)
            one.sub_(self.state[one]["mean"].lerp_(one.grad, 0.5), alpha=RATE)


@pytest.mark.parametrize(
    ("make", "num_replays"),
    [(adamw, 0), (lambda parameters: torch.optim.SGD(parameters, RATE, momentum=0.9), 0), (Momentum, 1)],
    ids=["AdamW", "SGD", "no flag"],
)
def test_state_that_is_forgotten_after_nan_stays_the_graphs(make, num_replays):
    weight, fresh = Weight(math.nan, make=make), Weight(1.0, make=make)
    graph, copies = capture(weight.optimizer.step), OptimizerParamCopies(weight.optimizer)
    weight.values.data.fill_(1)
    copies.start()
    for _ in range(num_replays):
        graph.replay()
    copies.forget([weight.values])
    copies.close()
    weight.values.data.fill_(1)
    weight.values.grad.fill_(1)
    graph.replay()
    fresh.optimizer.step()
    torch.testing.assert_close(weight.optimizer.state[weight.values], fresh.optimizer.state[fresh.values])
    torch.testing.assert_close(weight.values, fresh.values)


def test_replays_do_not_wait_for_the_device_after_the_first(emulator):
    weight = Weight(rate=torch.tensor(RATE, device="cuda"))
    graph, watch, passes = capture(weight.optimizer.step), weight.watch(), Passes([weight.optimizer])
    graph.replay()
    with emulator.counting() as counts:
        for _ in range(130):
            passes.begin()
            graph.replay()
            assert passes.end()
            watch.take()
            watch.follow(4, float)
    watch.close()
    passes.close()
    assert counts["sync"] == 0
