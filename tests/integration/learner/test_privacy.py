"""Learners with a privacy budget: the limit, the ledger, what leaves a site, and the end of the run."""

import json
import shutil

import pytest
import torch
from integration.learner.test_after_rollback import roll_back
from torch import nn

from isles import Budget, Learner, SyncSettings
from isles.ops.monitor.sites import site_views
from isles.ops.terminal.sites import render_sites
from isles.proto.errors import ConfigError, RefusedError, UsageError
from isles.proto.messages import AskStatus
from isles.proto.run.manifest import Manifest
from support.private_site import (
    BATCH_SIZE,
    DELTA,
    IGNORED_WARNINGS,
    NOISE,
    NUM_ROWS,
    SAMPLE_RATE,
    Site,
    epsilon_for,
    epsilon_of,
)
from support.wait import until

pytestmark = [pytest.mark.long, *(pytest.mark.filterwarnings(f"ignore:{text}") for text in IGNORED_WARNINGS)]


@pytest.fixture
def site(cluster, tmp_path):
    """Return a factory of sites, which starts them unless told not to."""
    cluster.start_outer()
    made = []

    def make(name="north", *, start=True, folder=tmp_path, **arguments):
        made.append(Site(folder, name, connect=cluster.transport.connect, **arguments))
        if start:
            made[-1].learner.start()
        return made[-1]

    yield make
    for each in made:
        each.learner.close()


def leave(site, num_steps):
    site.train(num_steps)
    assert site.learner.drain()
    site.learner.close()
    return site


def history(tmp_path):
    return [tuple(run) for run in json.loads((tmp_path / "north/privacy.json").read_text())["history"]]


class Scaled(nn.Module):
    """Keeps a statistic of its inputs in a buffer."""

    def __init__(self):
        super().__init__()
        self.register_buffer("largest", torch.zeros(()))

    def forward(self, features):
        self.largest.copy_(torch.cat([features.flatten(), self.largest[None]]).max())
        return features


# ------------------------------------------------------------------------------------------------------------ the limit


def test_a_site_takes_the_last_step_that_fits_and_no_other(site):
    north = site(epsilon=epsilon_for(13))
    north.train()
    assert len(north.batches) == 13
    assert north.engine.get_epsilon(DELTA) == north.privacy.epsilon_spent <= north.privacy.epsilon
    north.backward()
    before = north.values
    with pytest.raises(UsageError, match="would exceed the privacy budget"):
        north.optimizer.step()
    assert torch.equal(north.values, before)


def test_the_default_accountant_sets_the_limit_too(site):
    north = site(epsilon=0.12, accountant="prv")
    north.train()
    assert 0 < north.engine.get_epsilon(DELTA) <= 0.12
    north.engine.accountant.step(noise_multiplier=NOISE, sample_rate=SAMPLE_RATE)
    assert north.engine.get_epsilon(DELTA) > 0.12


def test_the_parts_of_a_large_batch_count_as_one_step(site, cluster):
    from opacus.utils.batch_memory_manager import BatchMemoryManager

    north, num_parts = site(rows_per_batch=8), 0
    with BatchMemoryManager(data_loader=north.loader, max_physical_batch_size=2, optimizer=north.optimizer) as parts:
        for part in parts:
            north.backward([part])
            north.optimizer.step()
            north.learner.step(tokens=len(part[0]))
            num_parts += 1
    leave(north, 0)
    assert num_parts > north.learner.num_steps == 5
    assert north.engine.accountant.history == [(NOISE, 0.2, 5)]
    assert cluster.status().totals.tokens_merged == NUM_ROWS


def test_per_layer_clipping_stops_at_the_limit(site):
    north = site(epsilon=epsilon_for(4), opacus={"clipping": "per_layer", "max_grad_norm": [1.0, 1.0]})
    assert len(leave(north, 100).batches) == 4


def test_steps_that_bypass_opacus_are_refused(site):
    north = site()
    north.train(1)
    north.backward()
    before = north.values
    for optimizer in (north.inner, torch.optim.Adam(north.plain.parameters())):
        with pytest.raises(UsageError, match="without Opacus's clipping and noise"):
            optimizer.step()
    north.optimizer.generator = torch.Generator().manual_seed(1)
    with pytest.raises(UsageError, match="was replaced"):
        north.optimizer.step()
    assert torch.equal(north.values, before)


def test_a_loop_over_the_original_loader_is_refused(site):
    north = site()
    north.backward(north.plain_loader)
    with pytest.raises(UsageError, match="not drawn from the loader"):
        north.optimizer.step()


def test_a_step_before_the_start_is_refused(site):
    north = site(start=False)
    north.backward()
    north.optimizer.step()
    with pytest.raises(ConfigError, match="Take no step before"):
        north.learner.start()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"epsilon": float("nan")}, "epsilon = nan"),
        ({"privacy": {"share": ["loss"]}}, "share = "),
        ({"opacus": {"poisson_sampling": False}}, "Poisson sampling"),
        ({"opacus": {"noise_multiplier": 0.0}}, "gives no privacy"),
        ({"folder": None}, "needs a file"),
        ({"optimizer": lambda parameters, lr: torch.optim.SGD([next(parameters)], lr)}, "'_module.bias' is trainable"),
    ],
)
def test_a_setup_without_a_guarantee_is_refused(site, arguments, text):
    with pytest.raises(ConfigError, match=text):
        site(**arguments)


def test_equal_seeds_give_other_noise_and_other_batches(site):
    def first_steps(name):
        each = site(name, opacus={"noise_generator": torch.Generator().manual_seed(1)})
        torch.manual_seed(0)
        each.train(12)
        return each.batches, (each.plain.bias.grad * BATCH_SIZE - each.plain.bias.summed_grad).tolist()

    (batches, noise), (other_batches, other_noise) = first_steps("north"), first_steps("south")
    assert batches != other_batches
    assert noise != pytest.approx(other_noise, abs=1e-4)


# ----------------------------------------------------------------------------------------------------------- the ledger


def test_each_step_is_in_the_ledger_before_it_changes_the_model(site, tmp_path):
    north, recorded = site(), []
    north.inner.register_step_pre_hook(lambda *_: recorded.append(history(tmp_path)[0][2]))
    leave(north, 90)
    assert all(step <= count <= 1.05 * step for step, count in enumerate(recorded, 1))
    assert history(tmp_path) == [(NOISE, SAMPLE_RATE, 90)]


def test_a_rollback_returns_no_spent_budget(site, cluster, tmp_path, state_home):
    leave(site(epsilon=epsilon_for(13)), 9)
    roll_back(cluster)
    shutil.rmtree(state_home)
    with pytest.raises(RefusedError, match="lacks the 9 noisy steps"):
        site(folder=tmp_path / "without-ledger")
    assert len(leave(site(epsilon=epsilon_for(13)), 100).batches) == 4
    assert history(tmp_path) == [(NOISE, SAMPLE_RATE, 13)]
    roll_back(cluster)
    assert cluster.status().run_state.is_privacy_spent


def test_no_step_is_taken_if_the_ledger_cannot_be_written(site, tmp_path):
    north = site()
    (tmp_path / "north/privacy.json.tmp").mkdir()
    before = north.values
    with pytest.raises(UsageError, match="cannot be written"):
        north.train(1)
    assert torch.equal(north.values, before)


def test_other_noise_and_another_sample_rate_add_to_what_was_spent(site, tmp_path):
    runs = [(NOISE, SAMPLE_RATE, 5), (2.0, 0.1, 7)]
    epsilon = epsilon_of(*runs) + 1e-9
    leave(site(epsilon=epsilon), 5)
    resumed = leave(site(epsilon=epsilon, opacus={"noise_multiplier": 2.0}, rows_per_batch=4), 100)
    assert history(tmp_path) == resumed.engine.accountant.history == runs


@pytest.mark.parametrize("fault", ["emptied folder", "no ledger", "older folder", "damaged ledger"])
def test_a_resume_without_the_newest_ledger_is_refused(site, cluster, tmp_path, state_home, fault):
    folder, ledger = tmp_path / "north", tmp_path / "north/privacy.json"
    leave(site(), 3)
    shutil.copytree(folder, tmp_path / "older")
    leave(site(), 3)
    cluster.kill_broker()
    cluster.start_broker()
    newest = ledger.read_bytes()
    shutil.rmtree(state_home)
    if fault == "no ledger":
        ledger.unlink()
    elif fault == "damaged ledger":
        ledger.write_bytes(newest[:-5])
    else:
        shutil.rmtree(folder)
    if fault == "older folder":
        shutil.copytree(tmp_path / "older", folder)
    with pytest.raises((RefusedError, ConfigError), match="privacy ledger"):
        site()
    ledger.write_bytes(newest)
    assert site().engine.accountant.history == [(NOISE, SAMPLE_RATE, 6)]


def test_a_checkpoint_that_is_newer_than_the_ledger_is_refused(site, cluster, tmp_path, state_home):
    north, ledger = site(checkpoint_seconds=0.0), tmp_path / "north/privacy.json"
    unused = ledger.read_bytes()
    cluster.kill_broker()  # so it hears of no step
    north.train(2)
    north.learner.drain(0.0)
    north.learner.close()
    cluster.kill_broker()
    cluster.start_broker()
    ledger.write_bytes(unused)
    shutil.rmtree(state_home)
    with pytest.raises(ConfigError, match="The checkpoint has 2 steps"):
        site()


def test_a_site_has_one_worker_and_keeps_its_budget(site, cluster, tmp_path, monkeypatch):
    def plain_worker():
        model = nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters())
        Learner(model, optimizer, learner="plain", region="clinic", connect=cluster.transport.connect).start()

    north = site(region="clinic")
    with pytest.raises(ConfigError, match="Another process uses the privacy ledger"):
        site("second", region="clinic", privacy={"ledger": tmp_path / "north/privacy.json"})
    with pytest.raises(ConfigError, match="Another process uses the privacy ledger"):
        site("second", region="clinic")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
    for join in (lambda: site("second", region="clinic"), plain_worker):
        with pytest.raises(RefusedError, match="already has the worker north"):
            join()
    leave(north, 2)
    with pytest.raises(RefusedError, match="lacks the 2 noisy steps"):
        plain_worker()


def test_a_site_that_has_contributed_without_noise_gets_no_budget(site, cluster):
    with cluster.make("north") as toy:
        toy.train(2)
    with pytest.raises(RefusedError, match="has contributed to this run without"):
        site()


# --------------------------------------------------------------------------------------------------- what leaves a site


def test_a_site_receives_the_masks_of_an_open_run_and_never_sends_them(site, cluster):
    def build(mask):
        model = nn.Sequential(nn.Linear(4, 2))
        model.register_buffer("mask", torch.tensor(mask))
        return model

    with cluster.make(model=build([True, False]), private_data=True) as first:
        record = first.learner.record
    model = build([False, False])
    north = site(model=model, run="toy")
    assert model.mask.tolist() == [True, False]
    model.mask.fill_(True)
    leave(north, 12)
    assert cluster.parameters(record).tensors()["mask"].tolist() == [True, False]


@pytest.mark.parametrize("share", [(), ("buffers", "metrics")])
def test_only_nominal_counts_leave_unless_the_site_shares_more(site, cluster, share):
    model = nn.Sequential(Scaled(), nn.Linear(4, 2))
    north = site(model=model, privacy={"share": share, "tokens_per_example": 10})
    leave(north, 60)
    assert len(set(map(len, north.batches))) > 2
    status = cluster.ask(AskStatus(telemetry_after=(0, 0)))
    assert (status.learners[0].steps, status.totals.tokens_merged) == (60, 60 * BATCH_SIZE * 10)
    assert status.sites[0].num_examples == NUM_ROWS
    assert ("loss" in status.telemetry.learners[0].report.metrics) == bool(share)
    merged = cluster.parameters(north.learner.record).tensors()
    assert merged.keys() == {"1.weight", "1.bias", *(["0.largest"] if share else [])}
    assert not any("_module" in name for name in Manifest.from_text(north.learner.record.manifest).names)


@pytest.mark.parametrize("share", [(), ["validation"]])
def test_validations_stay_at_the_site_unless_it_shares_them(site, cluster, share):
    north = site(epsilon=epsilon_for(2), privacy={"share": share})
    north.train()
    assert north.learner.load_final_weights()
    with north.learner.validation() as metrics:
        metrics["loss"] = 0.123456
    assert ("0.123456" in repr(cluster.ask(AskStatus(telemetry_after=(0, 0))))) == bool(share)


def test_local_tensors_get_noise_too_and_survive_a_restart(site, cluster):
    def start():
        return site(model=nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2)), local_tensors="1")

    north = leave(start(), 3)
    head = north.plain[1].weight
    assert not torch.allclose(head.grad * BATCH_SIZE, head.summed_grad)
    assert cluster.parameters(north.learner.record).tensors().keys() == {"0.weight", "0.bias"}
    assert torch.equal(start().plain[1].weight, head)


def test_step_scaling_reaches_the_optimizer_inside_that_of_opacus(site):
    north, south = (site(name, optimizer=torch.optim.Adam, sync=SyncSettings()) for name in ("north", "south"))
    rates = []
    north.inner.register_step_pre_hook(lambda inner, *_: rates.append(inner.param_groups[0]["lr"]))
    south.train(1)
    until(lambda: north.learner.workload and north.learner.workload.num_training, "the other site")
    north.train(2)
    assert (rates[-1], north.optimizer.param_groups[0]["lr"]) == (2e-3, 1e-3)


# --------------------------------------------------------------------------------------------------- the end of the run


def test_the_run_ends_when_all_sites_have_spent_their_budgets(site, cluster):
    north, south = site(epsilon=epsilon_for(5)), site("south", epsilon=epsilon_for(17))
    leave(north, 100)
    assert not cluster.status().run_state.is_finished
    south.train()
    assert south.learner.load_final_weights()
    assert south.learner.is_finished
    cluster.kill_broker()
    cluster.start_broker()
    restarted = site(epsilon=epsilon_for(5))
    restarted.train()
    assert restarted.batches == []
    assert restarted.learner.load_final_weights()
    assert torch.equal(restarted.values, south.values)
    status = cluster.status()
    assert (status.progress, status.run_state.is_privacy_spent) == (1.0, True)
    assert (status.totals.tokens_merged, status.totals.unused) == (22 * BATCH_SIZE, 0)
    assert [(each.privacy.steps, each.privacy.is_spent) for each in status.sites] == [(5, True), (17, True)]
    _, line, _ = render_sites(site_views(status), None, is_live=False)
    assert line.plain == f"north has spent its privacy budget: epsilon {epsilon_for(5):g} at delta 0.001"


def test_a_site_that_is_away_with_budget_left_keeps_the_run_open(site, cluster):
    away, south = site(), site("south", epsilon=epsilon_for(3))
    leave(away, 2)
    leave(south, 100)
    assert not cluster.status().run_state.is_finished


@pytest.mark.parametrize("name", ["north", "south"])
def test_a_late_site_or_a_higher_epsilon_reopens_the_run(site, cluster, name):
    leave(site(epsilon=epsilon_for(3)), 100)
    assert cluster.status().run_state.final_versions
    late = site(name, epsilon=epsilon_for(8))
    late.train()
    assert late.learner.load_final_weights()
    assert cluster.status().totals.tokens_merged == (8 if name == "north" else 11) * BATCH_SIZE


def test_a_loop_that_ends_within_the_tolerance_of_opacus_ends_the_run(site):
    epsilon = epsilon_for(121)
    north = site(epsilon=epsilon)
    north.train(120)
    assert not north.learner.budget_reached
    assert north.learner.load_final_weights()
    north.learner.close()
    assert site(epsilon=epsilon).learner.budget_reached


def test_the_budget_of_the_run_can_end_it_first(site, cluster):
    north = site(budget=Budget(tokens=6 * BATCH_SIZE))
    north.train()
    assert list(north.privacy.batches()) == []
    assert north.learner.load_final_weights()
    assert (len(north.batches), cluster.status().run_state.is_privacy_spent) == (6, False)
