"""torchft's Streaming DiLoCo as a method of `loss.py`."""

import os
from contextlib import ExitStack
from datetime import timedelta
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed import TCPStore  # type: ignore[attr-defined] # torch exports it without saying so
from torch.nn.utils import parameters_to_vector

from benchmarks.wan.links import DEVICE, address
from benchmarks.wan.loss_job import Job, Streaming
from benchmarks.wan.method import Alone

PORT: Final = 7799
"""Port of the lighthouse at the first site."""
GLOO_SECONDS: Final = 600.0
JOIN_TIMEOUT_MS: Final = 60_000
QUORUM_TICK_MS: Final = 100
"""These two are the defaults of the lighthouse's command line."""
HEARTBEAT_SECONDS: Final = 1.0
"""The default of ten heartbeats a second would take a part of so slow a link."""


def make_lighthouse(host: str, num_replicas: int) -> Any:
    """Start a lighthouse in threads of this process."""
    from torchft.coordination import LighthouseServer

    return LighthouseServer(
        bind=f"{host}:{PORT}",
        min_replicas=num_replicas,
        join_timeout_ms=JOIN_TIMEOUT_MS,
        quorum_tick_ms=QUORUM_TICK_MS,
        heartbeat_timeout_ms=1000 * int(GLOO_SECONDS),
    )


def make_manager(model: nn.Module, optimizer: torch.optim.Optimizer, store: Any, **options: Any) -> Any:
    """Create a manager for a replica of one rank, on the host of its `TCPStore`. `options` go to the constructor."""
    from torchft import Manager, ProcessGroupGloo

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    return Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=GLOO_SECONDS)),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        use_async_quorum=False,  # the wrapper asks for it
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        hostname=store.host,
        **options,
    )


class StreamingDiLoCo(Alone):
    """One replica, which synchronises in the optimizer's hooks. The first also runs the lighthouse."""

    def __init__(self, job: Job, site: int, model: Any, optimizer: torch.optim.Optimizer) -> None:
        os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
        os.environ.setdefault("RUST_LOG", "error")
        from torchft.local_sgd import DiLoCo

        setting, host = Streaming.parse(job.method), address(site)
        self._model, self._stack = model, ExitStack()
        if site == 0:
            self._stack.callback(make_lighthouse(host, job.learners).shutdown)
        self._store = TCPStore(host, 0, is_master=True, wait_for_workers=False)
        self._manager = make_manager(
            model,
            optimizer,
            self._store,
            lighthouse_addr=f"http://{address(0)}:{PORT}",
            replica_id=f"l{site}",
            min_replica_size=job.learners,
            heartbeat_interval=timedelta(seconds=HEARTBEAT_SECONDS),
            timeout=timedelta(seconds=GLOO_SECONDS),
            quorum_timeout=timedelta(seconds=GLOO_SECONDS),
            init_sync=False,  # the seed gives all replicas the same parameters
        )
        self._stack.callback(self._manager.shutdown, wait=False)
        self._parts = [nn.ModuleList([block]) for block in model.blocks]
        self._parts[0].append(model.embedding)  # all parts get the same time, so equal sizes use the link best
        self._parts[-1].append(model.head)
        turn_steps = setting.interval_steps // len(self._parts)
        outer = [
            torch.optim.SGD(
                part.parameters(), lr=setting.rate, momentum=setting.momentum, nesterov=setting.momentum > 0
            )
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
        self._num_due = job.steps // turn_steps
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
        for fragment in self._wrapper._fragments:
            for work in fragment._allreduce_work:  # begun in the last steps, and never applied
                work.wait()
        self._stack.close()
