"""Replace the functions of `torch.cuda` that would call the driver."""

import os
import time
from contextlib import nullcontext
from types import SimpleNamespace

import torch

from support.emulated_gpu import card, library

NUM_GPUS = card.num_visible()
A100_CHIP = {"multi_processor_count": 108, "memory_clock_rate": 1_593_000, "memory_bus_width": 5120}

backend = library.load()
context = SimpleNamespace(pid=None)


def _initialise():
    if not NUM_GPUS:
        raise RuntimeError("No CUDA GPUs are available")
    if context.pid not in (None, os.getpid()):
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess.")
    context.pid = os.getpid()
    torch.cuda._initialized = True


def _index(device=None):
    _initialise()
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return backend.current_device() if index is None else index


def _nothing(*arguments, **options):
    return None


class Event:
    """Work is done when its call returns, so an event is the time of its recording."""

    __init__ = wait = synchronize = _nothing
    seconds = 0.0

    def record(self, stream=None):
        self.seconds = time.perf_counter()

    def query(self):
        return True

    def elapsed_time(self, end):
        return 1e3 * (end.seconds - self.seconds)


class Stream(torch.Stream):
    cuda_stream = 0
    wait_event = wait_stream = synchronize = _nothing

    def __new__(cls, device=None, priority=0, **options):
        return super().__new__(cls, stream_id=0, device_index=_index(device), device_type=1)

    def record_event(self, event=None):
        (event := event or Event()).record(self)
        return event


def _properties(device=None):
    identity = {"name": "Emulated GPU", "uuid": f"e0-{_index(device)}", "is_integrated": 0}
    major, minor = card.capability()
    return SimpleNamespace(**identity, total_memory=card.total_bytes(), major=major, minor=minor, **A100_CHIP)


def _limit(fraction, device=None):
    card.fractions[_index(device)] = fraction
    backend.set_limit(_index(device), min(card.usable_bytes(), int(fraction * card.total_bytes())))


def _exchange(index):
    return -1 if index < 0 else backend.exchange_device(index)


def _allocated(device=None):
    return backend.used(_index(device))


def _peak(device=None):
    return backend.peak(_index(device))


REPLACEMENTS = {
    "_lazy_init": _initialise,
    "_lazy_call": lambda *_, **__: None,
    "is_available": lambda: NUM_GPUS > 0,
    "is_initialized": lambda: context.pid is not None,
    "device_count": lambda: NUM_GPUS,
    "current_device": _index,
    "set_device": lambda device: _exchange(_index(device)),
    "_exchange_device": _exchange,
    "_maybe_exchange_device": _exchange,
    "get_device_properties": _properties,
    "is_bf16_supported": lambda including_emulation=True: including_emulation or card.capability() >= (8, 0),
    "Stream": Stream,
    "Event": Event,
    "current_stream": Stream,
    "default_stream": Stream,
    "set_stream": lambda *_, **__: None,
    "stream": lambda stream: nullcontext(),
    "synchronize": lambda *_, **__: None,
    "is_current_stream_capturing": lambda: False,
    "empty_cache": lambda *_, **__: None,
    "mem_get_info": lambda device=None: (card.usable_bytes() - _allocated(device), card.total_bytes()),
    "memory_allocated": _allocated,
    "memory_reserved": _allocated,
    "max_memory_allocated": _peak,
    "max_memory_reserved": _peak,
    "reset_peak_memory_stats": lambda device=None: backend.reset_peak(_index(device)),
    "set_per_process_memory_fraction": _limit,
    "get_per_process_memory_fraction": lambda device=None: card.fractions.get(_index(device), 1.0),
    "manual_seed": lambda *_, **__: None,
    "manual_seed_all": lambda *_, **__: None,
    "initial_seed": torch.initial_seed,
    "get_rng_state": lambda device=None: torch.get_rng_state(),
    "set_rng_state": lambda state, device=None: torch.set_rng_state(state),
}


def install():
    vars(torch.cuda).update(REPLACEMENTS)
    torch.accelerator.current_stream = Stream  # torch's own stream cannot wait for the `Event` above
    for module in (torch.cuda.memory, torch.cuda.random):
        vars(module).update({name: value for name, value in REPLACEMENTS.items() if name in vars(module)})
