"""The workloads of `scorecard.py`. The README beside this file describes them."""

from typing import Any, Final

from benchmarks.convergence.simulator import Machine, RoundTime
from benchmarks.quality import fleet_speed_up, fleets
from benchmarks.quality.cases import ISLES, REPLACEMENT, RESTART, SCAVENGING, SHARED_LINK, SITES, Workload
from benchmarks.quality.long_runs import LINKS
from benchmarks.quality.speed_up import round_time

NEAR: Final = Machine(1, 0.5)
COSTLY: Final = RoundTime(0.5, 0.5, 0.2, overhead_steps=1.2)


def case(label: str, data: str, rate: float, method: str = ISLES, **fields: Any) -> Workload:
    return Workload(data, rate, methods=(method,), is_swept=False, label=label, **fields)


def slow_link(model_steps: float = 16) -> dict[str, Any]:
    """Return the fields for links that take `model_steps` for a delta of the whole model."""
    return {"round_time": RoundTime(0.5, 0.5, 0.2, model_steps), "sync": (("num_fragments", 10),)}


def fleet(total_steps: int, *machines: Machine) -> dict[str, Any]:
    """Return the fields for unequal machines that share one budget."""
    sizes = {"num_learners": len(machines), "num_steps": total_steps // len(machines)}
    return {**sizes, "machines": machines, "round_time": fleets.ROUND_TIME}


def random_fleet(number: int) -> dict[str, Any]:
    """Return the fields for a fleet of `fleet_speed_up.py`."""
    drawn = fleet_speed_up.draw(number)
    return {**fleet(fleet_speed_up.BUDGET, *drawn.machines), "outer_away": drawn.outer_away}


WORKLOADS: Final = (
    # Slow links. All but the last three have 512 tokens or examples in a step.
    case("slow-link-adamw", "code", 0.008, num_steps=1280, batch_size=8, **slow_link()),
    case("slow-link-muon", "code", 0.012, optimizer="muon", num_steps=1280, batch_size=8, **slow_link()),
    case("slow-link-lora", "adapters", 0.008, num_steps=400, batch_size=8, **slow_link()),
    case("slow-link-fine-tune", "weights", 0.0001, num_steps=400, batch_size=8, **slow_link()),
    case("slow-link-regression", "wide-low-rank", 0.02, num_steps=800, batch_size=512, **slow_link(8)),
    case("slow-link-small-batch", "wide-low-rank", 0.02, num_steps=800, **slow_link(8)),
    case(
        "slow-link-eight-workers",
        "deep",
        0.004,
        num_learners=8,
        num_steps=1600,
        round_time=LINKS["slow"],
        sync=(("num_fragments", 16),),
    ),
    case(
        "slow-link-shared",
        "code",
        0.008,
        num_steps=400,
        disturbance=SHARED_LINK,
        round_time=RoundTime(0.64, 1, 0.5, 6.5),
        sync=(("num_fragments", 10),),
    ),
    # Real vocabularies on slow links
    case("vocabulary-tied", "tied", 0.004, num_steps=800, round_time=RoundTime(0.5, 0.5, 0.2, 20)),
    case("vocabulary-untied", "untied", 0.004, num_steps=800, round_time=RoundTime(0.5, 0.5, 0.2, 20)),
    case("vocabulary-fine-tune", "full", 0.00005, num_learners=2, num_steps=40, round_time=RoundTime(0.5, 0.5, 0.2, 3)),
    # Quick rounds
    case("many-workers", "tiny", 0.006, num_learners=32, num_steps=300),
    case("wide-gpt", "wide", 0.002, num_steps=200),
    case("quick-muon", "gpt", 0.016, optimizer="muon"),
    case("quick-regression", "wide-low-rank", 0.02, num_steps=300),
    case("very-low-rate", "weights", 0.00002, num_steps=100),
    case("skewed-sites", "skewed", 0.004, SITES),
    case("replaced-workers", "code", 0.008, disturbance=REPLACEMENT),
    case("added-workers", "code", 0.008, disturbance=SCAVENGING),
    # Quick rounds at one machine's cautious rate, which step scaling does not raise
    case("low-rate-muon", "tiny", 0.002, optimizer="muon", num_steps=600),
    case("low-rate-sgd", "tiny", 0.01, optimizer="sgd", num_steps=600, weight_decay=0.0),
    case("low-rate-tables", "factorisation", 0.004, num_steps=300),
    # H grows to a fortieth of the run, because synchronising costs the workers time
    case("growing-low-rate", "tiny", 0.002, optimizer="muon", num_steps=800, round_time=COSTLY),
    case("growing-tuned", "tiny", 0.012, optimizer="muon", num_steps=800, round_time=COSTLY),
    # The same low rate, on a link that leaves the run a dozen rounds
    case(
        "few-rounds-low-rate", "tiny", 0.002, optimizer="muon", num_steps=800, round_time=RoundTime(0.5, 0.5, 0.2, 55)
    ),
    # At a low rate, all workers but one are killed after 55 % of the tokens, and return for the last 40 %
    case("late-failure", "factorisation", 0.004, num_steps=300, disturbance=RESTART),
    # Long runs, for which a higher decay stands in. Rate x decay x steps is 5.4, with SGD's over 1 - momentum.
    case("long-adamw", "tiny", 0.006, num_steps=3000, weight_decay=0.3),
    case("long-16-workers", "tiny", 0.006, num_learners=16, num_steps=1000, weight_decay=0.9),
    case("long-muon", "tiny", 0.006, optimizer="muon", num_steps=1500, weight_decay=0.6),
    case("long-sgd", "tiny", 0.2, optimizer="sgd", num_steps=1500, weight_decay=0.0018),
    case(
        "long-unequal-outage",
        "tiny",
        0.006,
        weight_decay=0.6,
        outer_away=(750, 1250),
        **fleet(6000, NEAR, NEAR, Machine(2, 0.5), Machine(5, 0.5)),
    ),
    # Short runs
    case("short-pre-training", "tiny", 0.003, num_steps=40),
    case("short-low-rate", "tiny", 0.001, num_steps=200),
    case("short-fine-tune", "weights", 0.0001, num_steps=40),
    case("short-slow-rounds", "gpt", 0.008, num_steps=100, round_time=round_time(32)),
    case("short-slow-outer", "gpt", 0.008, num_steps=400, round_time=round_time(32)),
    case(
        "short-four-rounds", "gpt", 0.008, num_steps=100, round_time=round_time(32, "link"), sync=(("min_rounds", 0),)
    ),
    case("short-ten-rounds", "low-rank", 0.6, optimizer="sgd", num_steps=300, sync=(("interval_steps", 30),)),
    # Unequal fleets
    case("fleet-mostly-one", "piecewise", 0.0003, **fleet(400, NEAR, Machine(5, 0.5))),
    case("fleet-far-majority", "piecewise", 0.0003, **fleet(400, NEAR, *[Machine(1, 48)] * 5)),
    case("fleet-large-batches", "tiny", 0.006, **random_fleet(2015)),
    case("fleet-outage", "piecewise", 0.01, **random_fleet(2009)),
)
