"""Each noisy step is what the accountant assumes: right loops train, and others are refused."""

import math
from contextlib import nullcontext
from functools import partial
from itertools import chain, count, islice, pairwise, takewhile

import pytest
import torch
from opacus import PrivacyEngine
from opacus.schedulers import ExponentialGradClip
from opacus.utils.adaptive_clipping.adaptive_clipping_utils import PrivacyEngineAdaptiveClipping
from opacus.utils.batch_memory_manager import wrap_data_loader
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from isles import Budget, Learner, PrivacyBudget
from isles.proto.errors import ConfigError, UsageError
from isles.workers.learner.privacy.draws import DrawTracker
from support.private_site import DELTA, IGNORED_WARNINGS, ORDERS, SYNC, epsilon_of

pytestmark = [pytest.mark.long, *(pytest.mark.filterwarnings(f"ignore:{text}") for text in IGNORED_WARNINGS)]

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
        self.privacy = PrivacyBudget(self.engine, self.loader, epsilon=epsilon, delta=DELTA)
        self.learner = learner(self.model, self.optimizer, name, self.privacy)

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


def test_peeks_evaluations_and_early_breaks_may_recur(make):
    loop = make(epsilon=500.0)
    for _ in range(6):
        loop.draw()
    for _ in range(8):
        loop.train(islice(loop.loader, 2))
        loop.draw()
    for _ in range(8):
        loop.train([loop.draw()])
        list(loop.loader)
    for _ in range(3):
        loop.draw()
        loop.train([loop.draw()])
    assert loop.history == [(NOISE, RATE, 16 + 8 + 3)]


# ------------------------------------------------------------------------------------------------- the budget's batches


@pytest.mark.filterwarnings("ignore:.*use of fork")
@pytest.mark.parametrize(("size", "options"), [(None, {}), (16, {}), (16, GHOST), (16, {"num_workers": 1})])
def test_the_batches_span_epochs_and_end_at_the_budget(make, size, options):
    loop, sizes = make(epsilon=epsilon_of((NOISE, RATE, 9)) + 1e-9, **options), []
    for batch in loop.privacy.batches(size):
        loop.train([batch])
        loop.learner.step(tokens=1)
        sizes.append(len(batch[1]))
    assert loop.history == [(NOISE, RATE, 9)]
    assert max(sizes) <= size if size else len(sizes) == 9
    assert list(loop.privacy.batches(size)) == []


@pytest.mark.parametrize("size", [None, 16])
def test_a_peek_or_a_break_leaves_the_batch_for_the_next_loop(make, size):
    loop = make()
    for _ in range(12):
        peeked = next(loop.privacy.batches(size))
        for number, batch in enumerate(loop.privacy.batches(size)):
            if number == 1:
                break
            assert batch is peeked
            loop.train([batch])
    assert loop.history[0][2] == 12 if size is None else 2 <= loop.history[0][2] < 12


@pytest.mark.parametrize("size", [None, 16])
@pytest.mark.parametrize("num_before", range(5))
def test_a_skipped_batch_is_refused_anywhere_in_an_epoch(make, size, num_before):
    loop = make()
    batches = loop.privacy.batches(size)
    loop.train(islice(batches, num_before))
    skipped = next(batches)
    loop.assert_refused("was not trained on", lambda: next(batches))
    loop.backward(skipped)
    loop.assert_refused("An earlier step was refused")


def test_new_iterators_give_no_other_batch(make):
    loop = make()
    loop.assert_refused("was not trained on", lambda: [next(loop.privacy.batches()) for _ in range(100)])


def test_the_batches_need_a_started_learner_and_one_valid_size(make):
    loop = make()
    with pytest.raises(ConfigError, match="max_physical_batch_size = 0"):
        next(loop.privacy.batches(0))
    next(loop.privacy.batches(8))
    loop.assert_refused("differs from the earlier 8", lambda: next(loop.privacy.batches()))
    loop.learner.close()
    loop.assert_refused("needs a started Learner", lambda: next(loop.privacy.batches(8)))


# ---------------------------------------------------------------------------------------------------------- wrong loops


@pytest.mark.parametrize("by_break", [False, True])
def test_a_loop_that_keeps_discarding_batches_is_refused(make, by_break):
    loop = make(epsilon=5000.0)

    def train_on_even_batches():
        for _ in range(1000):
            batches = loop.loader if by_break else [loop.draw()]
            loop.train(takewhile(lambda batch: len(batch[1]) % 2 == 0, batches))

    with pytest.raises(UsageError, match="keeps drawing batches that it does not train on"):
        train_on_even_batches()


@pytest.mark.parametrize(
    ("every", "num_prefetched", "is_refused"), [(100, 0, False), (20, 0, True), (20, 2, True), (20, 1, False)]
)
def test_one_discard_in_a_hundred_steps_is_allowed(every, num_prefetched, is_refused):
    class Sampler:
        sample_rate, sizes = RATE, count(1)

        def __len__(self):
            return 2

        def __iter__(self):
            return (range(next(self.sizes)) for _ in range(2))

    tracker = DrawTracker(sampler := Sampler(), num_prefetched)
    with pytest.raises(UsageError, match="keeps drawing") if is_refused else nullcontext():
        for step in range(1, 1001):
            if step % every == 0:  # reading a whole epoch is an evaluation, unless the loader does that by itself
                list(sampler) if num_prefetched else next(iter(sampler))
            tracker.consume(len(next(iter(sampler))))
            tracker.finish_step()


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
    for number in (2, 2, 3):
        loop.backward(*zip(*(column.tensor_split(number) for column in loop.draw()), strict=True))
        if number == 2:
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


def test_oversampled_rows_are_refused():
    rows, model, engine = TensorDataset(torch.randn(40, 4)), nn.Linear(4, 2), PrivacyEngine(accountant="rdp")
    *_, loader = engine.make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.01),
        data_loader=DataLoader(ConcatDataset([rows, Subset(rows, [0, 1, 2])]), batch_size=4),
        noise_multiplier=NOISE,
        max_grad_norm=1.0,
    )
    with pytest.raises(ConfigError, match="3 rows of the data set repeat"):
        PrivacyBudget(engine, loader, epsilon=1.0, delta=DELTA)
