"""Simulated runs in which one learner is beside the broker, the others share a link, and measurements arrive late.

A learner knows a transfer's time only once it has ended, and the broker only after that learner's next report.
"""

from typing import Any, Final

from benchmarks.convergence.link import Direction, Link
from benchmarks.convergence.simulator import Learner, Open, Simulator
from isles.proto.messages import SyncCosts
from isles.proto.rules.stragglers import link_delay

HEARTBEAT_SECONDS: Final = 1.0
NEAR_SHARE: Final = 0.01
"""The times of the first learner's link, relative to those of the shared one."""


class SharedLinkSimulator(Simulator):
    """`RoundTime.model_steps` is the shared link's time for one learner's delta of the whole model."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.shared_free_at = {"upload": 0.0, "download": 0.0}
        super().__init__(*arguments, **options)
        for learner in self.learners:
            self.at(learner.jitter.random() * self.heartbeat_steps, self.on_heartbeat, learner)

    @property
    def heartbeat_steps(self) -> float:
        return HEARTBEAT_SECONDS / self.round_time.step_seconds

    def make_learner(self, number: int, step_time: float) -> Learner:
        learner, share = super().make_learner(number, step_time), 1.0 if number else NEAR_SHARE
        learner.latency *= share
        learner.link = Link(
            self.load.merges.sizes,
            latency=learner.latency,
            model_steps=share * self.round_time.model_steps,
            step_seconds=self.round_time.step_seconds,
        )
        if number:
            learner.link.free_at = self.shared_free_at
        learner.costs = learner.link.meter.report()
        return learner

    def link_seconds(self, learner: Learner) -> float:
        return link_delay(learner.costs)

    def on_heartbeat(self, now: float, learner: Learner) -> None:
        self.report(now, learner)
        self.review_rounds()
        if self.num_done < self.num_steps_all:
            self.at(now + self.heartbeat_steps, self.on_heartbeat, learner)

    def report(self, now: float, learner: Learner) -> None:
        assert learner.link is not None
        self.at(now + learner.latency, self.on_report, learner, learner.link.meter.report())

    def on_report(self, now: float, learner: Learner, costs: SyncCosts) -> None:
        learner.costs = costs

    def upload(self, now: float, learner: Learner, opened: Open) -> None:
        self.report(now, learner)  # as before every offer
        sent = opened.contribution
        self.at(self.carry(learner, "upload", now, sent.id.fragment, sent.codec), self.on_arrival, opened)

    def download(self, codec: str, fragment: int, *details: Any) -> None:
        for learner in (one for one in self.learners if one.is_up):
            arrival = self.carry(learner, "download", self.outer_free_at, fragment, codec)
            self.at(arrival, self.on_version, [learner], fragment, *details)

    def carry(self, learner: Learner, direction: Direction, now: float, fragment: int, codec: str) -> float:
        assert learner.link is not None
        end = learner.link.queue(direction, now, fragment, codec)
        self.at(end, learner.link.measure, direction, now, fragment, codec)
        return end
