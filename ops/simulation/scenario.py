"""Randomised settings and fault types for one seed of the simulator."""

import random
from dataclasses import dataclass, replace
from typing import Final

from isles.brokers.base.limits import RoutingSettings
from isles.ops.simulation.automatic_scenario import is_automatic_seed, with_automatic_sync
from isles.ops.simulation.cooldown_scenario import ENDLESS, is_cooldown_seed
from isles.ops.simulation.ending_scenario import BUDGETS, is_ending_seed
from isles.ops.simulation.faults import ROLLBACK, Faults
from isles.ops.simulation.mixed_scenario import is_mixed_seed
from isles.ops.simulation.relay_scenario import RelayScenario
from isles.ops.simulation.rollback_scenario import is_rollback_seed
from isles.ops.simulation.sites_scenario import is_sites_seed, with_wait
from isles.ops.simulation.values import LEARNERS_MAX
from isles.ops.simulation.waiting_scenario import WAITING_BUDGET, is_waiting_seed, with_waiting
from isles.outer.settings import OuterSettings
from isles.proto.messages import CHUNK_BYTES, Limits
from isles.proto.run.features import AUTO_GRACE, AUTO_INTERVAL
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import ApplyRule, RunRecord, SyncSettings
from isles.workers.learner.comm.new_run import NewRun

RULES: Final[tuple[ApplyRule, ...]] = ("rebase", "overwrite", "blend", "hybrid")
"""Apply rules, assigned to seeds round-robin."""
QUORUMS: Final = (*(68 * (1,)), *(10 * (2,)), 3, LEARNERS_MAX + 2)
"""Quorum distribution.

Only one seed in forty has a large quorum, because each contribution to a version costs about ten messages.
"""
POLL_STEPS: Final = (1, 3, 3, 4)
"""Choices for a learner's steps between polls, per fragment.

Usually its own work and a few other versions are merged between polls, so it skips versions, like a real learner whose
steps are short relative to its transfers.
"""
CONCURRENT_LEARNERS: Final = (2, 3, 3, 4, 4, 5, LEARNERS_MAX)
"""Choices for the number of concurrent learners.

Most are small because every learner is notified of every version and fetches it. All eight learners take part in each
run.
"""
LIST_SECONDS: Final = 4.0
"""Maximum interval between an outer's polls of the store. Polls without a notification rarely find work."""
QUORUM_LARGE: Final = 3
"""Quorum from which rounds are slow enough that more of them must run concurrently."""


class _Routing(RoutingSettings):
    """Routing settings that allow chunks below the production minimum, because simulated payloads are tiny."""

    @property
    def limits(self) -> Limits:
        settings = RoutingSettings.model_construct(**{**dict(self), "chunk_bytes": CHUNK_BYTES})
        return settings.limits.model_copy(update={"chunk_bytes": self.chunk_bytes})


@dataclass(frozen=True)
class Scenario:
    """The configuration sampled from a seed before its run starts."""

    seed: int
    faults: Faults
    routing: RoutingSettings
    record: RunRecord
    outer: OuterSettings
    disk_seconds: float
    """Duration of one disk operation at the broker."""
    poll_steps: int
    """A learner's steps between polls for announced versions. Larger values make it skip versions."""
    num_learners_max: int
    """Maximum number of concurrent learners in the fault phase. May be exceeded briefly."""
    relays: RelayScenario

    @classmethod
    def draw(cls, seed: int, rng: random.Random) -> Scenario:
        """Sample a scenario. `rng` must be the seed's generator in its initial state."""
        faults = Faults.draw(rng)
        record = _build_record(seed, _draw_sync(seed, rng))
        routing = _draw_routing(rng)
        if is_rollback_seed(seed):
            faults = replace(faults, kinds=faults.kinds | {ROLLBACK})
        else:  # points would hide a checkpoint that is pruned too early
            routing = routing.model_copy(update={"rollback_points": 0})
        relays = RelayScenario.draw(seed, routing)
        polls_often = record.sync.quorum >= QUORUM_LARGE or is_waiting_seed(seed)
        return cls(
            seed,
            replace(faults, kinds=faults.kinds | relays.kinds),
            with_wait(seed, routing),
            record,
            _draw_outer(rng),
            disk_seconds=rng.choice((0.001, 0.005, 0.02)),
            poll_steps=1 if polls_often else record.sync.num_fragments * rng.choice(POLL_STEPS),
            num_learners_max=rng.choice(CONCURRENT_LEARNERS),
            relays=relays,
        )

    @property
    def is_automatic(self) -> bool:
        return AUTO_INTERVAL in self.record.features

    def __str__(self) -> str:
        sync, routing = self.record.sync, self.routing
        parts = (
            f"{sync.num_fragments} fragments",
            sync.apply_rule,
            "H automatic" if self.is_automatic else f"H {sync.interval_steps}",
            *([f"cap {self.record.bandwidth_mbit:g} Mbit/s"] if self.record.bandwidth_mbit else []),
            f"K {sync.quorum}",
            f"sync requests {'on' if sync.sync_requests else 'off'}",
            "grace automatic" if AUTO_GRACE in self.record.features else f"grace up to {sync.grace_max_seconds:g} s",
            f"max staleness {sync.max_staleness}",
            f"{routing.versions_kept} versions kept",
            f"chunks of {routing.chunk_bytes} bytes",
            f"credit {routing.credit_chunks}",
            *(["budget reached and raised"] if is_ending_seed(self.seed) else []),
            *(["budget lowered, with cooldowns"] if is_cooldown_seed(self.seed) else []),
            *(["learners wait for rounds"] if is_waiting_seed(self.seed) else []),
            *(["slow and half-connected learners"] if is_mixed_seed(self.seed) else []),
            *(["three sites, and a fourth that leaves"] if is_sites_seed(self.seed) else []),
            *([str(self.relays)] if self.relays.regions else []),
        )
        kinds = ", ".join(sorted(self.faults.kinds))
        return f"seed {self.seed}: {', '.join(parts)}\n{self.faults.num_faults} faults: {kinds}"


def _build_record(seed: int, drawn: SyncSettings) -> RunRecord:
    """Build the run record as a run's first worker does."""
    sync = with_automatic_sync(seed, drawn) if is_automatic_seed(seed) or is_waiting_seed(seed) else drawn
    budget = ENDLESS
    if is_waiting_seed(seed):
        sync, budget = with_waiting(seed, sync), WAITING_BUDGET
    elif is_ending_seed(seed):  # a budget in rounds fixes the interval
        sync = sync.model_copy(update={"interval_steps": drawn.interval_steps, "bandwidth_mbit": None})
        budget = BUDGETS[0]
    specs = [TensorSpec(f"t{number}", (1,), "float32", "parameter") for number in range(sync.num_fragments)]
    new_run = NewRun("trial", sync, budget, seed, private_data=is_sites_seed(seed))
    return new_run.record(Manifest.build(specs, {}, sync.num_fragments))


def _draw_sync(seed: int, rng: random.Random) -> SyncSettings:
    quorum = rng.choice(QUORUMS)
    is_large = quorum >= QUORUM_LARGE
    return SyncSettings(
        interval_steps=1 if is_large else rng.choice((1, 2, 2, 3)),
        num_fragments=3 if is_large else rng.choice((1, 1, 2, 2, 3)),
        apply_rule=RULES[seed % len(RULES)],
        quorum=quorum,
        max_staleness=rng.choice((8, 16, 64)),
        sync_requests=rng.random() < 0.4,
        grace_max_seconds=rng.choice((0.0, 0.0, 0.3, 1.0)),
        has_fractional_steps=False,
    )


def _draw_outer(rng: random.Random) -> OuterSettings:
    return OuterSettings(
        list_seconds=LIST_SECONDS,
        checkpoint_versions=rng.choice((2, 4, 8, 16)),
        payload_cache_bytes=rng.choice((0, 200, 1 << 20, 1 << 20)),
    )


def _draw_routing(rng: random.Random) -> RoutingSettings:
    settings = _Routing(
        credit_chunks=rng.choice((1, 2, 8)),
        learner_lease_seconds=rng.choice((6.0, 9.0)),
        session_idle_seconds=rng.choice((10.0, 120.0)),
        versions_kept=rng.choice((2, 3, 8)),
        unused_blob_seconds=rng.choice((4.0, 30.0, 600.0)),
        upload_idle_seconds=rng.choice((5.0, 60.0)),
        num_shards=LEARNERS_MAX,
        quarantine_rejections=0,  # learners must keep contributing after poisoned items
    )
    return settings.model_copy(update={"chunk_bytes": rng.choice((256, 4096, 4096, 4096))})
