"""Roles of the large-model cycle, each run in its own process.

initialise    a real `Learner` that starts the run, and leaves
contributors  K synthetic learners that generate, encode, offer and upload deltas until the versions are published
learner       a real `Learner` that never trains, but joins, applies every version and verifies its digests
"""

import argparse
import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.scale.pool import LearnerPool, SyntheticLearner, expect
from benchmarks.scale.synthetic import ASK_SECONDS, PARAMETER_SCALE, Vector, block_shapes, contribution, delta, draw
from isles.proto.messages import Accepted, AskStatus, Contribution, Leave, Offer, Status
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, SyncSettings
from isles.proto.runtime.atomic_files import atomic_write

POLL_INTERVAL_SECONDS: Final = 1.0
"""Interval between polls for a new version."""
STEP_SECONDS: Final = 0.02
"""Length of an inner step of the learner that does not train."""
ANSWER_SECONDS: Final = 30.0
NUM_BLOCKS: Final = 48
MERGED_FILE: Final = "merged.json"
"""Tells the learner the versions that hold all contributions."""


def make_learner(arguments: argparse.Namespace, name: str, *, is_first: bool) -> Any:
    """Build the model and its `Learner`. Only the first one has the weights, so the other must download them."""
    import torch
    from torch import nn

    from isles import Learner
    from isles.proto.observability.logs import make_logger

    shapes = block_shapes(arguments.size, NUM_BLOCKS).values()
    model = nn.ParameterList(torch.zeros(shape) for shape in shapes)
    for number, parameter in enumerate(model if is_first else ()):
        draw((arguments.seed, 0, number), parameter.detach().numpy().reshape(-1), PARAMETER_SCALE)
    return Learner(
        model,
        torch.optim.SGD(model.parameters(), lr=0.1),
        broker=arguments.broker,
        learner=name,
        budget=Budget(tokens=10**12),
        sync=SyncSettings.model_validate({"preset": arguments.preset, "num_fragments": arguments.fragments or "auto"}),
        log=make_logger("worker", name, file=Path(arguments.folder) / f"{name}.jsonl", level="debug"),
    )


def initialise(arguments: argparse.Namespace) -> dict[str, float]:
    """Start the run."""
    learner = make_learner(arguments, "starter", is_first=True)
    begun = time.monotonic()
    with learner:
        return {"seconds": time.monotonic() - begun}


class Contributors:
    """K learners that submit one contribution per fragment, generating the next fragment's meanwhile."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self._codec = SyncSettings().codec_up
        self.seconds = {"generate": 0.0, "encode": 0.0, "send": 0.0}
        self.payload_bytes = 0
        self.accepted_unix = 0.0

    def run(self) -> dict[str, Any]:
        arguments = self._arguments
        pool = LearnerPool(arguments.broker, arguments.contributions)
        pool.join(ASK_SECONDS)
        first_unix = 0.0
        record = _status(pool).run_record
        assert record is not None
        sizes = [fragment.num_values for fragment in Manifest.from_text(record.manifest).fragments]
        values = np.empty(max(sizes), np.float32)

        def make(fragment: int) -> list[tuple[Contribution, bytes]]:
            part = values[: sizes[fragment]]
            return [self._make(member, fragment, number, part) for number, member in enumerate(pool.members)]

        with ThreadPoolExecutor(max_workers=1) as maker:
            made = maker.submit(make, 0)
            for following in range(1, len(sizes) + 1):
                while not made.done():
                    _drain(pool)
                offers, first_unix = made.result(), first_unix or time.time()
                if following < len(sizes):
                    made = maker.submit(make, following)
                for member, (metadata, payload) in zip(pool.members, offers, strict=True):
                    self._send(pool, member, metadata, payload)
        self.accepted_unix = time.time()
        update_bytes = self._wait_for_versions(pool)
        for member in pool.members:
            pool.ask(member, Leave(), ASK_SECONDS)
        pool.close()
        metrics = {"payload_bytes": self.payload_bytes, "update_bytes": update_bytes}
        return {"seconds": self.seconds, "first_unix": first_unix, "accepted_unix": self.accepted_unix, **metrics}

    def _make(self, member: SyntheticLearner, fragment: int, number: int, values: Vector) -> tuple[Contribution, bytes]:
        begun = time.monotonic()
        delta(self._arguments.seed, number, fragment, 0, values)
        drawn = time.monotonic()
        name = ContributionId(member.name, fragment, member.incarnation, fragment)
        metadata, payload = contribution(name, 0, values, self._codec)
        self.seconds["generate"] += drawn - begun
        self.seconds["encode"] += time.monotonic() - drawn
        return metadata, payload

    def _send(self, pool: LearnerPool, member: SyntheticLearner, metadata: Contribution, payload: bytes) -> None:
        begun = time.monotonic()
        reply = pool.ask(member, Offer(contribution=metadata), self._arguments.timeout_seconds, payload)
        expect(reply, Accepted)
        self.seconds["send"] += time.monotonic() - begun
        self.payload_bytes += len(payload)

    def _wait_for_versions(self, pool: LearnerPool) -> int:
        """Wait until every contribution is merged, and return the total update bytes."""
        deadline = time.monotonic() + self._arguments.timeout_seconds
        while (status := _status(pool)).totals.merged < len(status.fragments) * len(pool.members):
            if status.totals.rejected or time.monotonic() >= deadline:
                raise SystemExit(f"only {status.totals.merged} contributions were merged: see the outer's log")
            until = time.monotonic() + POLL_INTERVAL_SECONDS
            while time.monotonic() < until:
                _drain(pool)
        versions = [head.version for head in status.fragments]
        atomic_write(Path(self._arguments.folder) / MERGED_FILE, json.dumps(versions), is_durable=False)
        return status.totals.update_bytes


def _status(pool: LearnerPool) -> Status:
    status = pool.ask(pool.members[0], AskStatus(wants_record=True), ASK_SECONDS)
    assert isinstance(status, Status), status
    return status


def _drain(pool: LearnerPool) -> None:
    for _ in pool.poll(0.1):
        pass


# --------------------------------------------------------------------------------------------------- the real learner


def follow(arguments: argparse.Namespace) -> dict[str, Any]:
    """Join, apply the cycle's versions, and compare the result with the store."""
    learner, merged = make_learner(arguments, "learner", is_first=False), Path(arguments.folder) / MERGED_FILE
    begun = time.monotonic()
    learner.start()
    joined = time.monotonic() - begun
    (Path(arguments.folder) / "joined").touch()
    deadline = time.monotonic() + arguments.timeout_seconds
    while not merged.exists() or list(learner.versions.values()) != json.loads(merged.read_bytes()):
        if time.monotonic() >= deadline:
            raise SystemExit(f"the learner holds {learner.versions} after {arguments.timeout_seconds:g} s")
        learner.step(tokens=0)
        time.sleep(STEP_SECONDS)
    applied_unix, blocked = time.time(), learner.seconds_blocked
    checks = _compare(learner, arguments)
    learner.drain()
    learner.close()
    return {"join_seconds": joined, "applied_unix": applied_unix, "blocked_seconds": blocked, **checks}


def _compare(learner: Any, arguments: argparse.Namespace) -> dict[str, Any]:
    """Check the anchors against the store's digests. Under rebase, live parameters may round differently."""
    import torch

    from isles.proto.client.route import Route
    from isles.workers.learner.comm.global_parameters import parameters_digest
    from isles.workers.learner.comm.run_record import connect

    connection = connect(Route(arguments.broker), "operator", "scale")
    try:
        status = connection.ask_and_wait(AskStatus(), ANSWER_SECONDS, address=arguments.broker)
    finally:
        connection.close()
    if not isinstance(status, Status):
        raise SystemExit(f"the broker answered {type(status).__name__} to a question for its status")
    heads = {info.fragment: info for info in status.fragments}
    executor = learner.engine.parts.executor
    fragments = sorted({0, len(heads) // 2, len(heads) - 1})
    difference = 0.0
    for fragment in fragments:
        anchor = executor.deltas.held[fragment].values
        if parameters_digest(anchor) != heads[fragment].parameters_digest:
            raise SystemExit(
                f"fragment {fragment}: the learner's values are not those of version {heads[fragment].version}"
            )
        live = executor.flat.gather(fragment)
        difference = max(difference, float(torch.max(torch.abs(live - anchor))))
    sizes = {"parameters": status.num_parameters, "fragments": len(heads), "rounds": status.totals.rounds_committed}
    return {**sizes, "checked": fragments, "difference": difference}
