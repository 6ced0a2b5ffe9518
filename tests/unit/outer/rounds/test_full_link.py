"""H and the codec on a full link, which the production meter measures through its own queues. Steps take 0.1 s."""

import heapq
import random
from itertools import count

import pytest

from isles.outer.rounds.automatic import CodecRule, IntervalRule, RunMeasurements
from isles.proto.messages import VersionInfo
from isles.proto.rules.automatic import CODECS, HEADROOM, INTERVAL_MIN
from isles.proto.rules.sizing import bits_of
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.sync.costs import CostMeter

NUM_WORKERS, NUM_VALUES, STEP_SECONDS, ONE_WAY_SECONDS = 3, 230_000, 0.1, 0.04
MERGE_SECONDS = 0.03
PHASE_SECONDS = 120


class SharedLink:
    """Workers behind one queue in each direction. Each process is a generator of the times at which it goes on."""

    def __init__(self, num_fragments, make_learner):
        self.make_learner = make_learner
        self.mbit, self.now, self.free_at = 0.5, 0.0, {"up": 0.0, "down": 0.0}
        self.sizes = [NUM_VALUES // num_fragments] * num_fragments
        self.meters = [CostMeter(self.sizes, shares_cpu=False) for _ in range(NUM_WORKERS)]
        self.costs = [meter.report() for meter in self.meters]
        self.interval, self.codec, self.choices = INTERVAL_MIN, CODECS[0], []
        self.open, self.events, self.numbers, self.random = {}, [], count(), random.Random(0)
        for process in (self.train(), *map(self.beat, range(NUM_WORKERS))):
            self.resume(process)

    def resume(self, process):
        if (at := next(process, None)) is not None:
            heapq.heappush(self.events, (at, next(self.numbers), process))

    def run(self, mbit):
        """Run for one phase at this rate, and return the intervals and the codecs of its second half."""
        self.mbit, end = mbit, self.now + PHASE_SECONDS
        while self.now < end:
            self.now, _, process = heapq.heappop(self.events)
            self.resume(process)
        late = [choice for at, *choice in self.choices if at > end - PHASE_SECONDS / 2]
        return tuple(map(set, zip(*late, strict=True)))

    def cross(self, direction, num_bytes=0):
        self.free_at[direction] = max(self.now, self.free_at[direction]) + 8e-6 * num_bytes / self.mbit
        return self.free_at[direction] + ONE_WAY_SECONDS

    def beat(self, worker):
        while True:
            yield self.now + self.random.uniform(0.9, 1.1)
            asked_at, costs = self.now, self.meters[worker].report()
            yield self.cross("up")
            self.costs[worker], sent_at = costs, self.now
            yield self.cross("down")
            self.meters[worker].round_trips.add(asked_at, self.now, sent_at)

    def train(self):
        yield 2.0  # the first heartbeats precede the first delta
        for turn in count():
            yield self.now + self.interval * STEP_SECONDS / len(self.sizes)
            if not self.open.get(fragment := turn % len(self.sizes)):
                self.open[fragment], arrived = NUM_WORKERS, []
                for worker in range(NUM_WORKERS):
                    self.resume(self.upload(worker, fragment, arrived))

    def upload(self, worker, fragment, arrived):
        meter, num_bytes = self.meters[worker], self.sizes[fragment] * bits_of(self.codec) / 8
        meter.start("upload", self.now, fragment, num_round_trips=1)
        meter.add("bytes_up", num_bytes, fragment)
        yield self.cross("up", num_bytes)
        accepted_at = self.cross("down")
        arrived.append(worker)
        if len(arrived) == NUM_WORKERS:
            self.resume(self.merge(fragment, arrived))
        yield accepted_at
        meter.stop("upload", self.now, fragment)

    def merge(self, fragment, workers):
        yield self.now + MERGE_SECONDS
        self.choose()
        for worker in workers:
            self.resume(self.download(self.meters[worker], fragment))

    def download(self, meter, fragment):
        sent_at, num_bytes = self.now, self.sizes[fragment] * bits_of(self.codec) / 8
        yield self.cross("down", num_bytes)
        meter.start("download", meter.round_trips.earliest_arrival(sent_at, self.now), fragment, num_round_trips=0)
        meter.stop("download", self.now, fragment)
        meter.add("bytes_down", num_bytes, fragment)
        self.open[fragment] -= 1

    def choose(self):
        run = RunMeasurements(
            SyncSettings(num_fragments=len(self.sizes)),
            Budget(tokens=4000 * 100 * NUM_WORKERS),
            VersionInfo(fragment=0, version=1, parameters_digest="0" * 64),
            contributions=(),
            learners=[
                self.make_learner(f"l{n}", steps=1, tokens_per_step=100, costs=one) for n, one in enumerate(self.costs)
            ],
            num_model_values=NUM_VALUES,
            largest_share=1 / len(self.sizes),
        )
        self.interval, _ = IntervalRule(run).choose()
        self.codec = CodecRule(run).choose(self.interval)
        self.choices.append((self.now, self.interval, self.codec))


@pytest.mark.parametrize("num_fragments", [4, 16])
def test_the_interval_and_the_codec_hold_still_and_follow_a_link_that_halves_or_doubles(make_learner, num_fragments):
    link = SharedLink(num_fragments, make_learner)
    for mbit in (0.5, 0.25, 0.5):
        intervals, codecs = link.run(mbit)
        busy_steps = 1e-6 * NUM_WORKERS * NUM_VALUES * bits_of(CODECS[0]) / mbit / STEP_SECONDS
        assert list(intervals) == [pytest.approx(HEADROOM * busy_steps, abs=1)]
        assert codecs == {CODECS[0]}
        assert max(one.round_trip_seconds for one in link.costs) < 4 * ONE_WAY_SECONDS
