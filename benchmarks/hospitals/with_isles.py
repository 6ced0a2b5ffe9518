"""A broker, an outer and one `Learner` for each hospital, with the default settings of a new run."""

import importlib
import sys
from functools import partial
from typing import Any, Final

from benchmarks.hospitals.processes import Run, RunFailedError, Site
from benchmarks.hospitals.training import inner_step, new_model, weights_of
from isles import Budget, Learner
from isles.ops.cli.main import run as run_command
from isles.ops.run_dir import choose_address

PRELOADED: Final = ("isles.brokers.service", "isles.ops.cli.services", "isles.outer.service", "structlog")
"""Imported once, instead of in every forked process."""


def preload() -> None:
    for module in PRELOADED:
        importlib.import_module(module)


def site_arguments(site: Site, address: str) -> dict[str, Any]:
    """Return the arguments of `Learner` that do not depend on the scenario. Without keys, a site is a region."""
    return {
        "broker": address,
        "learner": site.name,
        "region": site.name,
        "seed": site.run.settings.seed,
        "checkpoint_dir": site.run.folder / site.name,
        "private_data": True,
        "num_examples": len(site.hospital.training),
        "batch_size": site.run.settings.batch_size,
    }


def load_final_weights(learner: Learner) -> None:
    if not learner.load_final_weights():
        raise RunFailedError("The run ended without final weights.")


def learn(address: str, site: Site) -> None:
    settings = site.run.settings
    model, optimizer = new_model(settings)
    budget = Budget(tokens=settings.total_steps * settings.batch_size)
    batches = site.batches()
    with Learner(model, optimizer, budget=budget, **site_arguments(site, address)) as learner:
        site.wait_for_all()
        while not learner.budget_reached:
            inner_step(model, optimizer, *next(batches))
            site.pad_step()
            with site.between_steps():
                learner.step(tokens=settings.batch_size)  # also for a short last batch: the budget is in steps
        load_final_weights(learner)
        site.run.report(
            site.name,
            weights=weights_of(model),
            features=learner.record.features,
            seconds_blocked=learner.seconds_blocked,
        )


def start_services(run: Run) -> str:
    """Start the broker and the outer, and return the broker's address."""
    address = choose_address("")
    broker = ["broker", "--store", str(run.folder / "store"), "--port", str(address.control_port)]
    run.fork("broker", lambda: sys.exit(run_command([*broker, "--min-sites", str(len(run.hospitals))])))
    run.fork("outer", lambda: sys.exit(run_command(["outer", "--broker", str(address)])))
    return str(address)


def train(run: Run) -> dict[str, Any]:
    return run.train(partial(learn, start_services(run)), [hospital.name for hospital in run.hospitals])
