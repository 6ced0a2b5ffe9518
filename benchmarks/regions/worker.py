"""A worker of a region: a real `Learner` of long vectors, whose inner steps are trivial and of one length.

What crosses the links is as of any model of this size; what an inner step computes is one addition, so that eight such
workers leave the processor to those that are measured. Orders come as lines of standard input, "train STEPS"; answers
are lines of JSON. What happens to contributions and versions stands in its log.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from isles.proto.client.route import Route
from isles.proto.observability.logs import make_logger
from isles.proto.run_record import Budget, SyncSettings
from isles.workers.learner import Learner

TOKENS: Final = 64
"""Of a step."""
SCALE: Final = 1e-4
"""Of what a step changes."""
JOIN_SECONDS: Final = 300.0


class Loop:
    """The training loop of one worker."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        generator = torch.Generator().manual_seed(arguments.seed)
        shape = (arguments.fragments, arguments.values // arguments.fragments)
        self._model = nn.ParameterList(
            [nn.Parameter(torch.randn(shape[1], generator=generator)) for _ in range(shape[0])]
        )
        own = torch.Generator().manual_seed(arguments.seed + 1 + arguments.number)
        self._steps = [SCALE * torch.randn(shape[1], generator=own) for _ in range(shape[0])]
        self._pace_seconds = arguments.pace_seconds
        self.learner = Learner(
            self._model,
            torch.optim.SGD(self._model.parameters(), lr=1.0),
            broker=Route(arguments.home or None, Path(arguments.key), arguments.relay or None),
            learner=arguments.name,
            region=arguments.region,
            sync=SyncSettings(
                interval_steps=arguments.interval_steps,
                num_fragments=arguments.fragments,
                codec_up=arguments.codec,
                codec_down=arguments.codec,
            ),
            budget=Budget(tokens=10**12),
            seed=arguments.seed,
            join_timeout_seconds=JOIN_SECONDS,
            log=make_logger("worker", arguments.name, file=Path(arguments.log), level="debug"),
        )

    @torch.no_grad()
    def train(self, num_steps: int) -> dict[str, Any]:
        """So many steps; how long they took, and how many were longer than the pace before isles had its part."""
        num_late, begun = 0, time.monotonic()
        blocked = 0.0
        for _ in range(num_steps):
            started = time.monotonic()
            for parameter, step in zip(self._model, self._steps, strict=True):
                parameter.add_(step)
            left = self._pace_seconds - (time.monotonic() - started)
            num_late += left < 0
            time.sleep(max(0.0, left))
            stepping = time.monotonic()
            self.learner.step(tokens=TOKENS)
            blocked += time.monotonic() - stepping
        seconds = time.monotonic() - begun
        return {
            "seconds": seconds,
            "share": num_steps * self._pace_seconds / seconds,
            "blocked_seconds": blocked,
            "late_share": num_late / max(1, num_steps),
            "versions": sum(self.learner.versions.values()),
        }


def serve(arguments: argparse.Namespace) -> None:
    """The whole program of a worker's process: does what it is told until standard input ends."""
    torch.set_num_threads(1)
    loop = Loop(arguments)
    loop.learner.start()
    print(json.dumps({"is_ready": True}), flush=True)
    for line in sys.stdin:
        print(json.dumps(loop.train(int(line.split()[1]))), flush=True)
    loop.learner.close()
