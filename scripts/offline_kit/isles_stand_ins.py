"""Stand-ins for what Python 3.12 and torch 2.11 lack. In a kit, every process imports this when it starts."""
# mypy: ignore-errors

import builtins
import contextlib
import importlib.util
import itertools
import os
import sys

_batched = itertools.batched


class FrozenDict(dict):
    """Hashable. That nothing changes it is tested on Python 3.15."""

    def __hash__(self) -> int:
        return hash(frozenset(self.items()))


def strict_map(function, *iterables, strict):
    return itertools.starmap(function, zip(*iterables, strict=strict))


class CompleteTorch:
    """Adds two names to torch, once something has imported their modules."""

    def find_spec(self, name, *_):
        if name not in ("torch.optim", "torch.distributed.fsdp"):
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        sys.meta_path.insert(0, self)
        execute = spec.loader.exec_module

        def execute_and_complete(module):
            execute(module)
            if name == "torch.optim":
                module.preserve_state_dtype_on_load = contextlib.nullcontext
            else:
                module.FSDPModule.set_reduce_scatter_unused_params = lambda *_, **__: None

        spec.loader.exec_module = execute_and_complete
        return spec


def batched(iterable, size, **_):
    return _batched(iterable, size)


def set_local_events(tool, _code, events):
    sys.monitoring.set_events(tool, events)  # exceptions can only be watched everywhere


# Under their own names, libraries would take these for the real ones.
builtins.stand_in_frozendict = FrozenDict
builtins.stand_in_map = strict_map
builtins.stand_in_sentinel = lambda _name: object()
itertools.batched = batched
os.process_cpu_count = lambda: len(os.sched_getaffinity(0))
sys.monitoring.set_local_events = set_local_events
sys.meta_path.insert(0, CompleteTorch())
