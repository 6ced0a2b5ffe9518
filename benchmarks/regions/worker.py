"""Regional worker: a real `Learner` over large vectors, with trivial fixed-length inner steps.

Its traffic matches any model of this size, but each step is a single addition, so eight workers leave the CPU to the
measured processes. It reads "train STEPS" commands from standard input, replies with JSON lines, and logs contributions
and versions.
"""

import argparse
import json
import sys
import time
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from isles import Learner
from isles.proto.client.route import Route
from isles.proto.observability.logs import make_logger
from isles.proto.run.record import Budget, SyncSettings

TOKENS: Final = 64
"""Tokens per step."""
SCALE: Final = 1e-4
"""Scale of the parameter change per step."""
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
        codecs = {"codec_up": arguments.codec, "codec_down": arguments.codec} if arguments.codec else {}
        self.learner = Learner(
            self._model,
            torch.optim.SGD(self._model.parameters(), lr=1.0),
            broker=Route(arguments.home or None, Path(arguments.key), arguments.relay or None),
            learner=arguments.name,
            region=arguments.region,
            sync=SyncSettings(
                preset=arguments.preset,
                interval_steps=arguments.interval_steps,
                num_fragments=arguments.fragments,
                **codecs,
            ),
            budget=Budget(tokens=10**12),
            seed=arguments.seed,
            join_timeout_seconds=JOIN_SECONDS,
            log=make_logger("worker", arguments.name, file=Path(arguments.log), level="debug"),
        )

    @torch.no_grad()
    def train(self, num_steps: int) -> dict[str, Any]:
        """Train, then report the duration and how many steps exceeded the pace before calling isles."""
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
            "relative_speed": num_steps * self._pace_seconds / seconds,
            "blocked_seconds": blocked,
            "late_fraction": num_late / max(1, num_steps),
            "versions": sum(self.learner.versions.values()),
        }


def serve(arguments: argparse.Namespace) -> None:
    """Execute commands until standard input closes."""
    torch.set_num_threads(1)
    loop = Loop(arguments)
    loop.learner.start()
    print(json.dumps({"is_ready": True}), flush=True)
    for line in sys.stdin:
        print(json.dumps(loop.train(int(line.split()[1]))), flush=True)
    loop.learner.close()
