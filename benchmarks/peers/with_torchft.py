"""torchft: a lighthouse, and replicas whose DiLoCo wrapper synchronises the MLP over Gloo, in fp32.

The lighthouse has the defaults of its command line, the manager those of its constructor; the process group's timeout
is that of torchft's own example.
"""

from datetime import timedelta
from typing import Any, Final
from urllib.parse import urlsplit

import torch
from torch import nn

from benchmarks.peers.commands import Commands
from benchmarks.peers.plan import NUM_LAYERS, Plan
from benchmarks.peers.processes import write_address
from benchmarks.peers.training import Loop

MODES: Final = {"whole": (1, 0), "streaming": (NUM_LAYERS, 2)}
"""Mode -> (fragments, inner steps between the start and the end of a fragment's all-reduce)."""
JOIN_TIMEOUT_MS: Final = 60_000
QUORUM_TICK_MS: Final = 100
HEARTBEAT_TIMEOUT_MS: Final = 5_000
GLOO_SECONDS: Final = 10
"""As in the example that torchft ships."""


def make_lighthouse(bind: str, min_replicas: int, heartbeat_timeout_ms: int = HEARTBEAT_TIMEOUT_MS) -> Any:
    """Start a lighthouse in threads of this process."""
    from torchft.coordination import LighthouseServer

    return LighthouseServer(
        bind=bind,
        min_replicas=min_replicas,
        join_timeout_ms=JOIN_TIMEOUT_MS,
        quorum_tick_ms=QUORUM_TICK_MS,
        heartbeat_timeout_ms=heartbeat_timeout_ms,
    )


def run_lighthouse(plan: Plan, commands: Commands) -> None:
    """Run the lighthouse. The option `replicas` is the minimum number of replicas."""
    server = make_lighthouse("127.0.0.1:0", int(plan.options["replicas"]))
    # It names the host, whose address need not be the one that it is bound to.
    write_address(plan, f"http://127.0.0.1:{urlsplit(server.address()).port}")
    commands.stop.wait()
    server.shutdown()


def learn(plan: Plan, commands: Commands) -> None:
    """Run one replica. The time in the wrapper's optimizer hooks counts as torchft's cost."""
    from torch.distributed import TCPStore  # type: ignore[attr-defined] # torch exports it without saying so
    from torchft.local_sgd import DiLoCo

    loop = Loop(plan)
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    fragments, delay = MODES[plan.options.get("mode", "whole")]
    manager = make_manager(
        loop.model, loop.optimizer, store, lighthouse_addr=plan.address, replica_id=plan.name, min_replica_size=1
    )
    parts = _parts(loop.model, fragments)
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9, nesterov=True) for part in parts]
    # torch calls hooks in the order in which they were registered: ours enclose the wrapper's hooks.
    loop.optimizer.register_step_pre_hook(loop.timer.begin)
    loop.optimizer.register_step_post_hook(loop.timer.begin)
    with DiLoCo(manager, parts, loop.optimizer, outer, sync_every=plan.interval, fragment_sync_delay=delay):
        loop.optimizer.register_step_pre_hook(loop.timer.end)
        loop.optimizer.register_step_post_hook(loop.timer.end)
        loop.wait_for_start(commands)
        while not loop.is_over and not commands.stop.is_set():
            loop.inner_step()
            loop.write(participants=manager.num_participants(), commits=manager.current_step())
    manager.shutdown(wait=False)


def make_manager(
    model: nn.Module, optimizer: torch.optim.Optimizer, store: Any, gloo_seconds: float = GLOO_SECONDS, **options: Any
) -> Any:
    """Create a manager for a replica of one rank, on the host of its `TCPStore`. `options` go to the constructor."""
    from torchft import Manager, ProcessGroupGloo

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    return Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=gloo_seconds)),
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


def _parts(model: nn.Sequential, count: int) -> list[nn.Module]:
    """Return the whole model, or one part per large layer."""
    if count == 1:
        return [model]
    layers = list(model)
    return [nn.Sequential(*layers[2 * part : 2 * part + (2 if part < count - 1 else 3)]) for part in range(count)]
