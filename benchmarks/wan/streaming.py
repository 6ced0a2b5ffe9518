"""torchft's Streaming DiLoCo as a method of `loss.py`."""

from __future__ import annotations

import argparse
import os
from contextlib import ExitStack
from datetime import timedelta
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed import TCPStore  # type: ignore[attr-defined] # torch exports it without saying so
from torch.nn.utils import parameters_to_vector

from benchmarks.peers.with_torchft import make_lighthouse, make_manager
from benchmarks.wan.learner import GLOO_SECONDS, PORT, Alone
from benchmarks.wan.links import DEVICE, address
from benchmarks.wan.loss_rows import Streaming

HEARTBEAT_SECONDS: Final = 1.0
"""The default of ten heartbeats a second would take a part of so slow a link."""


class StreamingDiLoCo(Alone):
    """One replica, which synchronises in the optimizer's hooks. The first also runs the lighthouse."""

    def __init__(self, given: argparse.Namespace, model: Any, optimizer: torch.optim.Optimizer) -> None:
        os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
        os.environ.setdefault("RUST_LOG", "error")
        from torchft.local_sgd import DiLoCo

        setting, host = Streaming.parse(given.method), address(given.site)
        self._model, self._stack = model, ExitStack()
        if given.site == 0:
            self._stack.callback(make_lighthouse(f"{host}:{PORT}", given.learners, 1000 * int(GLOO_SECONDS)).shutdown)
        self._store = TCPStore(host, 0, is_master=True, wait_for_workers=False)
        self._manager = make_manager(
            model,
            optimizer,
            self._store,
            gloo_seconds=GLOO_SECONDS,
            lighthouse_addr=f"http://{address(0)}:{PORT}",
            replica_id=f"l{given.site}",
            min_replica_size=given.learners,
            heartbeat_interval=timedelta(seconds=HEARTBEAT_SECONDS),
            init_sync=False,  # the seed gives all replicas the same parameters
        )
        self._stack.callback(self._manager.shutdown, wait=False)
        self._parts = [nn.ModuleList([model.embedding, model.head]), *model.blocks]
        turn_steps = setting.interval_steps // len(self._parts)
        outer = [
            torch.optim.SGD(part.parameters(), lr=setting.rate, momentum=setting.momentum, nesterov=True)
            for part in self._parts
        ]
        self._wrapper = DiLoCo(
            self._manager,
            self._parts,
            optimizer,
            outer,
            sync_every=setting.interval_steps,
            use_bucketization=True,  # one all-reduce for each fragment
            fragment_sync_delay=turn_steps - 1,  # the longest overlap that it allows
            fragment_update_alpha=setting.alpha,
        )
        self._stack.enter_context(self._wrapper)
        self._num_due = given.steps // turn_steps
        self._manager.start_quorum()  # connects Gloo before the clock starts

    def global_parameters(self) -> Tensor:
        """Return the outer optimizers' parameters, in the model's order."""
        saved = {
            parameter: fragment.original_parameters[name]
            for part, fragment in zip(self._parts, self._wrapper._fragments, strict=True)
            for name, parameter in part.named_parameters()
        }
        return parameters_to_vector(saved[parameter] for parameter in self._model.parameters())

    def barrier(self) -> None:
        """Exit if a synchronisation failed: torchft then discards steps and goes on."""
        if (count := self._manager.current_step()) != self._num_due:
            raise SystemExit(f"torchft committed {count} of {self._num_due} synchronisations")

    def versions(self) -> int:
        return int(self._manager.current_step()) // len(self._parts)

    def close(self) -> None:
        self._stack.close()
