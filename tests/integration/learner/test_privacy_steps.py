"""Each noisy step is what the accountant assumes: right loops train, and others are refused."""

import math
from functools import partial
from itertools import chain, islice, pairwise

import pytest
import torch
from opacus import PrivacyEngine
from opacus.schedulers import ExponentialGradClip
from opacus.utils.adaptive_clipping.adaptive_clipping_utils import PrivacyEngineAdaptiveClipping
from opacus.utils.batch_memory_manager import wrap_data_loader
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from isles import Budget, Learner, PrivacyBudget
from isles.proto.errors import ConfigError, UsageError
from isles.workers.privacy.draws import DrawTracker
from support.private_site import DELTA, IGNORED_WARNINGS, ORDERS, SYNC, epsilon_of

pytestmark = [pytest.mark.filterwarnings(f"ignore:{text}") for text in IGNORED_WARNINGS]

NUM_ROWS, NOISE, RATE = 200, 2.0, 0.25
GHOST = {"grad_sample_mode": "ghost"}
PER_LAYER = {"clipping": "per_layer", "max_grad_norm": [6**-0.5] * 6}
MODES = {
    "hooks": {},
    "functorch": {"grad_sample_mode": "functorch"},
    "ew": {"grad_sample_mode": "ew"},
    "per layer": PER_LAYER,
    "ghost": GHOST,
    "unwrapped": {"wrap_model": False},
    "unwrapped ghost": {**GHOST, "wrap_model": False},
}
in_each_mode = pytest.mark.parametrize("mode", MODES.values(), ids=MODES)


class Loop:
    """A private model with a clipping bound of 1."""

    def __init__(self, learner, name="north", *, rows=None, rate=RATE, num_workers=0, epsilon=50.0, **opacus):
        torch.manual_seed(0)
        self.plain = nn.Sequential(nn.Linear(4, 4), nn.Conv1d(1, 1, 1), nn.Flatten(), nn.Linear(4, 2))
        rows = torch.randn(NUM_ROWS, 1, 4) if rows is None else rows
        data = TensorDataset(rows, torch.arange(len(rows)) % 2)
        self.engine = opacus.pop("engine", PrivacyEngine)(accountant="rdp")
        self.engine.accountant.DEFAULT_ALPHAS = ORDERS
        model, self.optimizer, *criterion, self.loader = self.engine.make_private(
            module=self.plain,
            optimizer=torch.optim.SGD(self.plain.parameters(), lr=0.01),
            data_loader=DataLoader(data, batch_size=int(rate * len(data)), num_workers=num_workers),
            **{"noise_multiplier": NOISE, "max_grad_norm": 1.0, **opacus},
        )
        self.model = model if isinstance(model, nn.Module) else self.plain
        self.criterion = criterion[0] if criterion else nn.CrossEntropyLoss()
        privacy = PrivacyBudget(self.engine, self.loader, epsilon=epsilon, delta=DELTA)
        self.learner = learner(self.model, self.optimizer, name, privacy)

    @property
    def history(self):
        return self.engine.accountant.history

    def draw(self):
        return next(iter(self.loader))

    def parts(self, size=16):
        return wrap_data_loader(data_loader=self.loader, max_batch_size=size, optimizer=self.optimizer)

    def backward(self, *batches):
        self.optimizer.zero_grad()
        for features, labels in batches:
            self.criterion(self.model(features), labels).backward()

    def train(self, batches):
        for batch in batches:
            self.backward(batch)
            self.optimizer.step()

    def assert_refused(self, text, action=None):
        before, history = nn.utils.parameters_to_vector(self.plain.parameters()), list(self.history)
        with pytest.raises(UsageError, match=text):
            (action or self.optimizer.step)()
        assert torch.equal(nn.utils.parameters_to_vector(self.plain.parameters()), before)
        assert self.history == history


@pytest.fixture
def make(cluster, tmp_path):
    cluster.start_outer()
    learners = []

    def start(model, optimizer, name, privacy):
        run = {"sync": SYNC, "budget": Budget(tokens=10**6), "connect": cluster.transport.connect}
        learners.append(Learner(model, optimizer, learner=name, privacy=privacy, checkpoint_dir=tmp_path / name, **run))
        learners[-1].start()
        return learners[-1]

    yield partial(Loop, start)
    for learner in learners:
        learner.close()


# ---------------------------------------------------------------------------------------------------------- right loops


@in_each_mode
@pytest.mark.parametrize("is_split", [False, True])
def test_an_extreme_row_changes_a_step_by_at_most_the_bound(make, mode, is_split):
    rows = torch.randn(21, 1, 4, generator=torch.Generator().manual_seed(1))

    def sum_before_noise(name, rows):
        loop = make(name, rows=rows, rate=1, **mode)
        loop.train(loop.parts(8) if is_split else loop.loader)
        assert loop.history == [(NOISE, 1, 1)]
        return torch.cat([parameter.summed_grad.flatten() for parameter in loop.plain.parameters()])

    without = sum_before_noise("without", rows[:-1])
    changes = []
    for name, value in {"high": 1e6, "low": -1e6}.items():  # the model gets one of the two wrong
        rows[-1] = value
        changes.append((sum_before_noise(name, rows) - without).norm())
    assert 0.7 < max(changes) <= 1 + 1e-4


@in_each_mode
def test_a_loop_may_draw_ahead_split_batches_and_abandon_an_epoch(make, mode):
    loop = make(**mode)
    loop.draw()
    loop.train(batch for batch, _ in pairwise(chain(loop.loader, loop.loader)))
    loop.train(loop.parts())
    for batch in islice(loop.loader, 2):
        list(loop.loader)  # as an evaluation on the training data does
        loop.train([batch])
    loop.train([loop.draw(), loop.draw()])
    assert loop.history == [(NOISE, RATE, 7 + 4 + 2 + 2)]


@pytest.mark.filterwarnings("ignore:.*use of fork")
def test_a_loader_may_prefetch_in_a_worker_process(make):
    loop = make(num_workers=1)
    loop.train([loop.draw()])
    loop.train(loop.loader)
    loop.train(loop.parts())
    assert loop.history == [(NOISE, RATE, 9)]


@pytest.mark.parametrize("by_skipping", [False, True])
def test_accumulated_draws_share_the_noise_and_stop_at_the_limit(make, by_skipping):
    each_draw = (NOISE / math.sqrt(2), RATE)
    epsilon = epsilon_of((*each_draw, 7)) + 1e-9
    loop = make(epsilon=epsilon)
    loop.model.allow_grad_accumulation()
    while not loop.learner.budget_reached:
        if by_skipping:
            loop.optimizer.signal_skip_step()
            loop.train([loop.draw(), loop.draw()])
        else:
            loop.backward(loop.draw(), loop.draw())
            loop.optimizer.step()
        loop.learner.step(tokens=1)
    assert loop.history == [(*each_draw, 6)]
    assert loop.learner.drain()
    loop.learner.close()
    assert make(epsilon=epsilon).learner.budget_reached


def test_flat_clipping_may_follow_a_schedule(make):
    loop = make()
    schedule = ExponentialGradClip(loop.optimizer, gamma=0.5)
    for batch in loop.loader:
        loop.train([batch])
        schedule.step()
    assert loop.history == [(NOISE, RATE, 4)]


def test_a_parameter_that_is_frozen_after_the_backward_pass_stays_unchanged(make):
    loop = make()
    loop.backward(loop.draw())
    before = loop.plain[0].weight.requires_grad_(False).clone()
    loop.optimizer.step()
    assert torch.equal(loop.plain[0].weight, before)


@in_each_mode
def test_the_checks_do_not_depend_on_gradient_values(make, mode):
    loop = make(rows=torch.full((NUM_ROWS, 1, 4), math.nan), **mode)
    loop.train([loop.draw()])
    assert loop.history == [(NOISE, RATE, 1)]


# ---------------------------------------------------------------------------------------------------------- wrong loops


@in_each_mode
@pytest.mark.parametrize("fault", ["repeated", "cut", "doubled"])
def test_a_later_batch_that_is_no_whole_new_draw_is_refused(make, mode, fault):
    loop = make(**mode)
    loop.train([batch := loop.draw()])
    if fault == "cut":
        batch = [column[1:] for column in loop.draw()]
    elif fault == "doubled":
        batch = [torch.cat([column, column]) for column in loop.draw()]
    loop.backward(batch)
    loop.assert_refused("not the next whole sample")
    loop.backward(loop.draw())
    loop.assert_refused("An earlier step was refused")


def test_first_parts_of_several_draws_are_refused_even_if_their_sizes_add_up(make):
    loop = make(rate=1)
    parts = loop.parts(NUM_ROWS // 2)
    loop.train([next(iter(parts))])
    loop.backward(next(iter(parts)))
    loop.assert_refused("With BatchMemoryManager, write")


def test_skipping_an_empty_draw_is_refused():
    class Sampler(list):
        sample_rate = RATE

    tracker = DrawTracker(sampler := Sampler([[1, 2], [], [3]]))
    first, _, last = sampler
    tracker.consume(len(first))
    assert tracker.finish_step() == (1, RATE)
    with pytest.raises(UsageError, match="even an empty one"):
        tracker.consume(len(last))


def test_a_draw_is_split_into_a_fixed_number_of_backward_passes(make):
    loop = make()
    loop.model.allow_grad_accumulation()
    for count in (2, 2, 3):
        loop.backward(*zip(*(column.tensor_split(count) for column in loop.draw()), strict=True))
        if count == 2:
            loop.optimizer.step()
    loop.assert_refused("would reveal the batch's size")
    assert loop.history == [(NOISE, RATE, 2)]


@pytest.mark.parametrize("mode", [GHOST, PER_LAYER])
def test_a_schedule_that_lowers_only_the_noise_is_refused(make, mode):
    loop = make(**mode)
    loop.train([loop.draw()])
    ExponentialGradClip(loop.optimizer, gamma=0.5).step()
    loop.backward(loop.draw())
    loop.assert_refused("clipped to 1, but the noise is for max_grad_norm = 0.5")


def test_a_bound_that_falls_between_the_parts_of_a_step_is_refused(make):
    loop = make(rate=1)
    first, second = loop.parts(NUM_ROWS // 2)
    loop.train([first])
    loop.optimizer.max_grad_norm = 0.5
    loop.backward(second)
    loop.assert_refused("clipped to 1, but")


@pytest.mark.parametrize("has_criterion_too", [False, True])
def test_ghost_clipping_refuses_another_loss(make, has_criterion_too):
    loop = make(**GHOST)
    loop.train([loop.draw()])
    features, labels = batch = loop.draw()
    loop.backward(*[batch] * has_criterion_too)
    nn.functional.cross_entropy(loop.model(features), labels).backward()
    loop.assert_refused("was not clipped by Opacus")


def test_ghost_clipping_refuses_several_losses_for_an_example(make):
    loop = make(criterion=nn.MSELoss(), **GHOST)
    features, labels = loop.draw()
    loss = loop.criterion(loop.model(features)[:, :1], labels[:, None].float())
    loop.assert_refused("one loss for each example", loss.backward)


def test_ghost_clipping_counts_the_uses_of_a_weight_under_autocast(make):
    loop = make(**GHOST)

    def loss(is_used_outside):
        features, labels = loop.draw()
        with torch.autocast("cpu"):
            logits = loop.model(features)
            if is_used_outside:
                logits = logits + nn.functional.linear(features[:, 0], loop.plain[-1].weight)
            return loop.criterion(logits, labels)

    loss(False).backward()
    loop.optimizer.step()
    loop.assert_refused("uses Linear.weight outside", loss(True).backward)


def test_ghost_clipping_refuses_a_weight_that_is_used_outside_its_layer(make):
    loop = make(**GHOST)
    features, labels = loop.draw()
    logits = loop.model(features) + features[:, 0] @ loop.plain[-1].weight.T
    loop.assert_refused("uses Linear.weight outside", loop.criterion(logits, labels).backward)


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ({"engine": PrivacyEngineAdaptiveClipping, **GHOST}, "PrivacyEngineAdaptiveClipping"),
        ({"engine": type("OwnEngine", (PrivacyEngine,), {})}, "OwnEngine"),
        ({"grad_sample_mode": "no_op"}, "GradSampleModuleNoOp"),
        ({"rand_on_empty": True}, "rand_on_empty"),
    ],
)
def test_a_mode_that_cannot_be_checked_is_refused_by_name(make, arguments, name):
    with pytest.raises(ConfigError, match=name):
        make(**arguments)
