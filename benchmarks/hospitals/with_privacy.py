"""isles with differential privacy: each hospital trains with Opacus until it has spent its epsilon."""

import math
from functools import partial
from typing import Any, Final

from opacus import PrivacyEngine
from opacus.accountants.utils import get_noise_multiplier
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.hospitals.data import Hospital
from benchmarks.hospitals.processes import Run, Site
from benchmarks.hospitals.training import Settings, inner_step, new_model, weights_of
from benchmarks.hospitals.with_isles import load_final_weights, site_arguments, start_services
from isles import Budget, Learner, PrivacyBudget

ACCOUNTANT: Final = "rdp"
"""It asks for more noise than the default, `prv`, but takes a tenth of the time."""
BUDGET_MARGIN: Final = 1.05
"""The run's budget is a little above the planned steps, so that the sites stop at their epsilon."""


def noise_for(settings: Settings, hospital: Hospital) -> float:
    """Return the noise multiplier with which a site's planned steps spend its epsilon."""
    noise = get_noise_multiplier(
        target_epsilon=settings.epsilon,
        target_delta=settings.delta,
        sample_rate=1 / math.ceil(len(hospital.training) / settings.batch_size),
        steps=settings.site_steps,
        accountant=ACCOUNTANT,
    )
    return float(noise)


def learn(address: str, noises: list[float], site: Site) -> None:
    settings, rows = site.run.settings, site.hospital.training
    plain_model, plain_optimizer = new_model(settings)
    engine = PrivacyEngine(accountant=ACCOUNTANT)
    model, optimizer, loader = engine.make_private(
        module=plain_model,
        optimizer=plain_optimizer,
        data_loader=DataLoader(TensorDataset(rows.inputs, rows.labels), batch_size=settings.batch_size),
        noise_multiplier=noises[site.index],
        max_grad_norm=settings.clip,
    )
    ledger = site.run.folder / f"{site.name}.privacy.json"  # the data is public, and each trial counts from zero
    privacy = PrivacyBudget(engine, loader, epsilon=settings.epsilon, delta=settings.delta, ledger=ledger)
    budget = Budget(tokens=round(BUDGET_MARGIN * settings.total_steps * settings.batch_size))
    with Learner(model, optimizer, budget=budget, privacy=privacy, **site_arguments(site, address)) as learner:
        site.wait_for_all()
        for batch in privacy.batches():
            inner_step(model, optimizer, *batch)
            site.pad_step()
            with site.between_steps():
                learner.step(tokens=settings.batch_size)
        load_final_weights(learner)
        site.run.report(site.name, weights=weights_of(model), epsilon=privacy.epsilon_spent, noise=noises[site.index])


def train(noises: list[float], run: Run) -> dict[str, Any]:
    return run.train(partial(learn, start_services(run), noises), [hospital.name for hospital in run.hospitals])
