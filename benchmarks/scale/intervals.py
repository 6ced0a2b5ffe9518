"""Run the interval rule on a virtual clock, for the fragments of 7, 12 and 70 B models, and compare it with the plan.

    .venv/bin/python -P benchmarks/scale/intervals.py

Four equal sites have links of 2 Gbit/s, and one outer has 32 cores. Each fragment queues for the uplink, for a merge
and for the downlink, which take the time of the planning rates. The production meters watch those queues, and the
production rule chooses H and the codec after each version. The run starts at the shortest H, which overloads every
queue, and its first merge is slow. No values are computed or sent.
"""

import argparse
import heapq
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from typing import Final, NamedTuple

from isles.ops.planning.capacity.forecast import forecast, planned_round
from isles.ops.planning.capacity.model import GIGA, site_gbit
from isles.ops.planning.capacity.settings import PlanSettings, Rates
from isles.outer.rounds.automatic import CodecRule, IntervalRule
from isles.outer.rounds.load import CORES_PER_MERGE, OuterLoad, unhindered_merges
from isles.proto.rules.automatic import CODECS, INTERVAL_MIN
from isles.proto.rules.sizing import bits_of, split_model
from isles.proto.rules.transfers import transfer_round_trips
from isles.proto.run.manifest import TensorSpec
from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync.costs import CostMeter, Measure

NUM_CYCLES: Final = 6
COLD_SECONDS: Final = 30.0
"""Added to the first merge, for imports and compilation."""

Process = Iterator[float]
"""Yields the times at which it wants to continue."""


class Model(NamedTuple):
    """The dimensions of a Llama-like model, and an assumed step time."""

    vocabulary: int
    width: int
    inner: int
    queries: int
    keys: int
    num_layers: int
    step_seconds: float

    def fragment_sizes(self) -> list[int]:
        layer = [*2 * [self.queries, self.keys], *3 * [self.inner]]
        shapes = [(rows, self.width) for rows in (self.vocabulary, *self.num_layers * layer, self.vocabulary)]
        specs = [TensorSpec(f"matrix{number}", shape, "float32", "parameter") for number, shape in enumerate(shapes)]
        return [fragment.num_values for fragment in split_model(specs, {}, SyncSettings()).fragments]


MODELS: Final = {
    "7 B": Model(32_000, 4096, 11_008, 4096, 4096, 32, step_seconds=4.4),
    "12 B": Model(131_072, 5120, 14_336, 4096, 1024, 40, step_seconds=8.0),
    "70 B": Model(128_256, 8192, 28_672, 8192, 1024, 80, step_seconds=12.0),
}


class VirtualRun:
    """The queues of one site and of the outer, at a fixed progress of the run."""

    def __init__(self, model: Model, progress: float) -> None:
        self._sizes = sizes = model.fragment_sizes()
        self.plan = PlanSettings(
            parameters=sum(sizes),
            largest_fragment=max(sizes),
            num_fragments=len(sizes),
            sites=4,
            step_seconds=model.step_seconds,
            cores_per_outer=32,
            rates=Rates(commit=0.0, serial_share=0.0),  # the clock has no messages, writes or GIL
        )
        self.interval, self._codec = INTERVAL_MIN, CODECS[0]
        self.longest_interval = self.interval
        self.inputs = planned_round(self.plan, progress, self._codec)
        num_merges = unhindered_merges(self.plan.cores_per_outer)
        self._load = OuterLoad(sizes, num_merges)
        self._load.leased.update(range(len(sizes)))
        self._costs = CostMeter(sizes, shares_cpu=False)
        self._costs.round_trips.add(0.0, self.plan.round_trip_seconds)
        self._free_at = {"upload": [0.0], "merge": [0.0] * num_merges, "download": [0.0]}
        self._now = 0.0
        self._numbers = count()
        self._waiting: list[tuple[float, int, Process]] = []

    def run(self) -> None:
        self._continue(self._train())
        while self._waiting:
            self._now, _, process = heapq.heappop(self._waiting)
            self._continue(process)

    def _continue(self, process: Process) -> None:
        if (moment := next(process, None)) is not None:
            heapq.heappush(self._waiting, (moment, next(self._numbers), process))

    def _train(self) -> Process:
        """Start the fragments in turn, spread over the interval. One that is still under way misses its turn."""
        under_way: set[int] = set()
        for turn in range(NUM_CYCLES * len(self._sizes)):
            fragment = turn % len(self._sizes)
            if fragment not in under_way:
                self._continue(self._synchronise(fragment, under_way, is_cold=turn == 0))
            yield self._now + self.interval * self.plan.step_seconds / len(self._sizes)

    def _synchronise(self, fragment: int, under_way: set[int], *, is_cold: bool) -> Process:
        rates, billions = self.plan.rates, self._sizes[fragment] / GIGA
        under_way.add(fragment)
        self._costs.add("submit", billions * rates.blocking / 2 + rates.submit, fragment)
        yield from self._transfer("upload", "bytes_up", fragment)
        begun = self._now
        seconds = billions * (self.plan.sites * rates.contribution + rates.version) / CORES_PER_MERGE
        yield self._occupy("merge", seconds + is_cold * COLD_SECONDS)
        self._load.merges.add_span(fragment, begun, self._now)
        self._choose()
        yield from self._transfer("download", "bytes_down", fragment)
        self._costs.add("apply", billions * rates.blocking / 2, fragment)
        under_way.remove(fragment)

    def _transfer(self, direction: Measure, size: Measure, fragment: int) -> Process:
        plan, billions, bits = self.plan, self._sizes[fragment] / GIGA, bits_of(self._codec)
        num_round_trips = transfer_round_trips(self._sizes[fragment] * bits / 8)[direction == "download"]
        self._costs.start(direction, self._now, fragment, num_round_trips=num_round_trips)
        yield self._now + num_round_trips * plan.round_trip_seconds
        seconds = billions * (bits / site_gbit(plan, plan.up_gbit, plan.sites) + plan.rates.learner / 2)
        yield self._occupy(direction, seconds)
        self._costs.stop(direction, self._now, fragment)
        self._costs.add(size, self._sizes[fragment] * bits / 8, fragment)

    def _occupy(self, queue: str, seconds: float) -> float:
        """Take the lane that is free first, and return when the task ends."""
        lanes = self._free_at[queue]
        end = max(self._now, lanes[0]) + seconds
        heapq.heapreplace(lanes, end)
        return end

    def _choose(self) -> None:
        self.inputs = replace(
            self.inputs,
            learners=[self.inputs.learners[0].changed(costs=self._costs.report())],
            outer_seconds=self._load.cycle_seconds,
            largest_share=self._load.largest_share,
        )
        self.interval, _ = IntervalRule(self.inputs).choose()
        self.longest_interval = max(self.longest_interval, self.interval)
        self._codec = CodecRule(self.inputs).choose(self.interval)


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    print("| Model | Progress | Planned H | H | Longest H | Limit link | Limit outer |\n" + "|---" * 7 + "|")
    for name, model in MODELS.items():
        for progress in (0.0, 1.0):
            run = VirtualRun(model, progress)
            run.run()
            planned, limits = forecast(run.plan, progress).interval_steps, IntervalRule(run.inputs).bounds()
            cells = (progress, planned, run.interval, run.longest_interval, limits["link"], limits["outer"])
            print(f"| {name} | {' | '.join(f'{cell:.0f}' for cell in cells)} |")


if __name__ == "__main__":
    main()
