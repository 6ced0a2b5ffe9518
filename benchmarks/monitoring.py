"""Measure the size of a full history, the time to read it, and how soon a dead worker is shown.

    python benchmarks/monitoring.py [--learners 256] [--metrics 4] [--deaths 5]

The broker is a real process. Its learners are connections that only send heartbeats; a death stops those right after
one, which is the worst case.
"""

from __future__ import annotations

import argparse
import json
import random
import secrets
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import msgpack

from isles.brokers.monitoring.history import SAMPLES_MAX
from isles.brokers.monitoring.recorder import EVENT, SAMPLE
from isles.brokers.monitoring.timeline import EVENTS_MAX
from isles.brokers.store.store import Store
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.source import RunSource
from isles.ops.run_dir import choose_address
from isles.proto.client.connection import Connection
from isles.proto.messages import Hello, LearnerReport, Progress, Sample, TimelineEntry, pack
from isles.proto.runtime.clock import SystemClock

WEEK_SECONDS = 7 * 86_400
WAIT_SECONDS = 60.0


def fill_store(folder: Path, metrics: dict[str, float]) -> int:
    """Store as many samples and events as a broker keeps, and return their size in bytes."""
    rows = []
    gauges = {"learners": 1.0, "tokens_per_second": 1.0, "blocked_fraction": 0.1}
    totals = ("tokens_merged", "tokens_produced", "rounds", "merged", "bytes_up", "bytes_down")
    for seq in range(1, SAMPLES_MAX + 1):
        at = WEEK_SECONDS * seq / SAMPLES_MAX
        sample = Sample(seq=seq, unix=at, seconds=at, gauges=gauges, metrics=metrics)
        rows.append((SAMPLE, seq, msgpack.packb(sample.model_dump() | dict.fromkeys(totals, seq << 30))))
    for seq in range(1, EVENTS_MAX + 1):
        entry = TimelineEntry(
            seq=seq,
            unix=seq,
            level="info",
            event="client.joined",
            fields={"role": "worker", "id": f"us-{seq}", "region": "us", "incarnation": secrets.token_hex(16)},
        )
        rows.append((EVENT, seq, msgpack.packb(entry.model_dump())))
    store = Store.open(folder)
    with store.index.transaction():
        store.index.put_telemetry(rows)
    store.close()
    return sum(len(body) for _, _, body in rows)


def measure(endpoint: BrokerEndpoint, num_learners: int, num_deaths: int, beat: Progress) -> dict[str, object]:
    def join_and_beat(name: str) -> None:
        hello = Hello(role="worker", id=name, incarnation=secrets.token_hex(8))
        connection = Connection(hello, transport, SystemClock())
        connection.wait_for_welcome(WAIT_SECONDS, address=endpoint.address)
        connection.ask_and_wait(beat, WAIT_SECONDS, address=endpoint.address)

    transport = endpoint.dial()
    for number in range(num_learners):
        join_and_beat(f"us-{number}")
    began, delays = time.monotonic(), []
    with RunSource(endpoint) as source:
        view = source.first(WAIT_SECONDS)
        first_seconds = time.monotonic() - began
        for number in range(num_deaths):
            time.sleep(random.random())  # any phase of the polling
            join_and_beat(name := f"eu-{number}")
            died = time.monotonic()
            while not any(one.learner == name and one.state == "silent" for one in view.learners):
                if time.monotonic() - died > WAIT_SECONDS:
                    raise SystemExit(f"{name} was never shown as silent.")
                view = source.wait(view.revision, 1.0)
            delays.append(round(time.monotonic() - died, 2))
        status = source.wait(view.revision, WAIT_SECONDS).status
    transport.close()
    assert status is not None
    return {"first_view_seconds": round(first_seconds, 2), "poll_bytes": len(pack(status)), "silent_seconds": delays}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--learners", type=int, default=256)
    parser.add_argument("--metrics", type=int, default=4)
    parser.add_argument("--deaths", type=int, default=5)
    arguments = parser.parse_args()
    metrics = dict.fromkeys(["loss", "learning_rate", *(f"metric_{n}" for n in range(arguments.metrics))], 0.1)
    beat = Progress(steps=1, tokens=1, telemetry=LearnerReport(device="NVIDIA H100", metrics={**metrics}))
    address = choose_address("")
    with tempfile.TemporaryDirectory() as folder:
        stored_bytes = fill_store(Path(folder), metrics)
        flags = ["--store", folder, "--port", str(address.control_port), "--log-level", "error"]
        with subprocess.Popen([sys.executable, "-P", "-m", "isles.ops.cli.main", "broker", *flags]) as broker:
            try:
                figures = measure(BrokerEndpoint(str(address)), arguments.learners, arguments.deaths, beat)
            finally:
                broker.terminate()
    print(json.dumps({"stored_bytes": stored_bytes, "heartbeat_bytes": len(pack(beat)), **figures}))


if __name__ == "__main__":
    main()
