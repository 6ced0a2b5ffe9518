"""Measure the dashboard against its three targets, with a real broker, `isles dashboard` and Chromium.

    .venv/bin/python -P benchmarks/dashboard.py [--learners 256] [--viewers 50] [--seconds 15] [--repeats 5]

The store is filled with a synthetic week: as many samples, metrics and events as a broker keeps. The learners are
synthetic too: they join and send heartbeats, but contribute nothing.

page load    From navigation with an empty cache until the learners are listed, and until both loss charts are drawn.
dead worker  From a learner's last heartbeat, the earliest moment of its death, until the page shows it as silent.
viewers      CPU time of the broker and the dashboard while one client, and then many, poll as the page does.
"""

import argparse
import asyncio
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

import aiohttp
import msgpack

from benchmarks.measure.browser import open_browser, wait_for
from benchmarks.measure.host import announce
from benchmarks.scale.pool import HEARTBEAT_SECONDS, LearnerPool, SyntheticLearner
from benchmarks.scale.processes import read_cost
from benchmarks.scale.synthetic import make_manifest, start_run
from isles.brokers.monitoring.history import SAMPLES_MAX
from isles.brokers.monitoring.recorder import EVENT, SAMPLE
from isles.brokers.store.store import Store
from isles.ops.processes.child_process import isles_command
from isles.proto.messages import METRICS_MAX, LearnerReport, Progress, Sample, TimelineEntry

WEEK_SECONDS: Final = 7 * 86_400
START_SECONDS: Final = 120.0
CHECK_SECONDS: Final = 0.05
METRICS: Final = ("loss", "learning_rate", *(f"metric_{number}" for number in range(METRICS_MAX - 2)))


class ReportingPool(LearnerPool):
    """Learners that report metrics until their name is in `dead`."""

    def __init__(self, address: str, num_members: int) -> None:
        super().__init__(address, num_members)
        self.dead: set[str] = set()
        self.stop = threading.Event()

    def run(self) -> None:
        while not self.stop.wait(CHECK_SECONDS):
            list(self.poll(0.0))

    def _heartbeat(self, member: SyntheticLearner, now: float) -> None:  # type: ignore[override]
        if now >= member.heartbeat_at and member.connection.client.session and member.name not in self.dead:
            member.heartbeat_at = now + HEARTBEAT_SECONDS
            member.steps += 1
            report = LearnerReport(device="synthetic", metrics={name: random.gauss(2, 0.1) for name in METRICS})
            member.connection.client.forget(lambda ask: isinstance(ask, Progress))
            member.connection.ask(Progress(steps=member.steps, tokens=4096 * member.steps, telemetry=report))


def store_a_week(folder: Path, num_learners: int) -> None:
    rows = []
    for seq in range(1, SAMPLES_MAX + 1):
        seconds = WEEK_SECONDS * seq // SAMPLES_MAX
        unix, tokens = time.time() - WEEK_SECONDS + seconds, 4096 * num_learners * seconds
        sample = Sample(
            seq=seq,
            weight=WEEK_SECONDS // SAMPLES_MAX // 2,
            unix=unix,
            seconds=seconds,
            tokens_merged=tokens,
            tokens_produced=tokens,
            rounds=seconds // 10,
            merged=seconds // 10 * num_learners,
            bytes_up=50 * tokens,
            bytes_down=60 * tokens,
            gauges={"learners": num_learners, "tokens_per_second": 4096 * num_learners, "blocked_fraction": 0.01},
            metrics={name: random.gauss(1.5 + 8 * seq**-0.4, 0.02) for name in METRICS},
        )
        event = TimelineEntry(seq=seq, unix=unix, level="warning", event="learner.silent", fields={"learner": "old"})
        rows += [(SAMPLE, seq, msgpack.packb(sample.model_dump())), (EVENT, seq, msgpack.packb(event.model_dump()))]
    with closing(Store.open(folder)) as store, store.index.transaction():
        store.index.put_telemetry(rows)


@contextmanager
def running(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(isles_command(*arguments), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def start_pool(stack: ExitStack, store: Path, num_learners: int) -> ReportingPool:
    deadline = time.monotonic() + START_SECONDS
    while not (store / "address").exists() and time.monotonic() < deadline:
        time.sleep(CHECK_SECONDS)
    pool = stack.enter_context(
        closing(ReportingPool((store / "address").read_text(encoding="ascii").strip(), num_learners))
    )
    pool.join(START_SECONDS)
    start_run(pool, make_manifest(65_536, 4), seed=1, quorum=1)
    thread = threading.Thread(target=pool.run)
    thread.start()
    stack.callback(thread.join, START_SECONDS)
    stack.callback(pool.stop.set)
    return pool


def measure_page(url: str, pool: ReportingPool, repeats: int) -> None:
    listed, drawn, noticed = [], [], []
    with open_browser() as browser:
        browser.get(url)
        wait_for(browser, "[data-learner]")  # the dashboard has read the history
        for member in pool.members[:repeats]:
            browser.get("about:blank")
            browser.execute_cdp_cmd("Network.clearBrowserCache", {})
            began = time.monotonic()
            browser.get(url)
            wait_for(browser, "[data-learner]", every_seconds=CHECK_SECONDS)
            listed.append(time.monotonic() - began)
            wait_for(browser, "#loss-charts .card:last-child .js-line", every_seconds=CHECK_SECONDS)
            drawn.append(time.monotonic() - began)
            time.sleep(2 + random.random())  # lets the other charts finish, and varies the phase of the polls
            pool.dead.add(member.name)
            wait_for(browser, f'[data-learner="{member.name}"]', "silent", every_seconds=CHECK_SECONDS)
            noticed.append(pool.clock.now() - (member.heartbeat_at - HEARTBEAT_SECONDS))
    print(f"{'seconds':<30}{'median':>8}{'worst':>8}{'target':>8}")
    for name, values, target in (
        ("page load: learners", listed, 2),
        ("page load: loss charts", drawn, 2),
        ("dead worker visible", noticed, 3),
    ):
        print(f"{name:<30}{statistics.median(values):>8.2f}{max(values):>8.2f}{target:>8}")


async def view(url: str, num_viewers: int, seconds: float) -> None:
    """Poll the state, and the history every fourth time. Only one viewer decodes the replies, to spare the CPU."""
    deadline, revision, num_polls = time.monotonic() + seconds, 0, 0
    base, _, token = url.partition("?token=")
    headers = {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession(base, headers=headers, raise_for_status=True) as session:

        async def fetch(path: str) -> None:
            async with session.get(path, auto_decompress=False) as response:
                await response.read()

        while time.monotonic() < deadline:
            async with session.get(f"api/state?after={revision}") as response:
                revision, num_polls = (await response.json())["revision"], num_polls + 1
            paths = ["api/state"] * (num_viewers - 1) + ["api/history"] * (num_viewers if num_polls % 4 == 0 else 0)
            await asyncio.gather(*map(fetch, paths))


def measure_viewers(url: str, pids: Sequence[int], num_viewers: int, seconds: float) -> None:
    def cpu_seconds() -> list[float]:
        return [cost.cpu_seconds for cost in map(read_cost, pids) if cost]

    cores = []
    for count in (1, num_viewers):
        before, began = cpu_seconds(), time.monotonic()
        asyncio.run(view(url, count, seconds))
        elapsed = time.monotonic() - began
        cores.append([(new - old) / elapsed for old, new in zip(before, cpu_seconds(), strict=True)])
    print(f"\n{'cores, by viewers':<30}{1:>8}{num_viewers:>8}{'ratio':>8}")
    for name, one, many in zip(("broker", "dashboard"), *cores, strict=True):
        print(f"{name:<30}{one:>8.3f}{many:>8.3f}{many / one if one else float('nan'):>8.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--learners", type=int, default=256)
    parser.add_argument("--viewers", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=15.0, help="duration of each CPU measurement")
    parser.add_argument("--repeats", type=int, default=5, help="page loads and dead workers")
    arguments = parser.parse_args()
    announce()
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        store = Path(scratch, "store")
        store_a_week(store, arguments.learners)
        broker = stack.enter_context(running("broker", f"--store={store}", "--port=0", f"--log-file={scratch}/log"))
        pool = start_pool(stack, store, arguments.learners)
        dashboard = stack.enter_context(running("dashboard", f"--broker={pool.address}", "--port=0"))
        assert dashboard.stdout is not None
        url = dashboard.stdout.readline().split()[-1]
        measure_page(url, pool, arguments.repeats)
        measure_viewers(url, (broker.pid, dashboard.pid), arguments.viewers, arguments.seconds)


if __name__ == "__main__":
    main()
