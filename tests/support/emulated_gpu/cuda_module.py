"""Replace the functions of `torch.cuda` that would call the driver."""

import os
import time
from functools import partial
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


def _touch(call, device=None):
    """Note that a call addresses a GPU, by default the current one, and return its index."""
    backend.touch(index := _index(device), call)
    return index


def _touch_if_initialised(call, *arguments):
    if context.pid == os.getpid():
        _touch(call)


def _nothing(*arguments, **options):
    return None


class Event:
    """Work is done when its call returns, so an event is the time of its recording."""

    __init__ = synchronize = _nothing
    seconds = 0.0

    def record(self, stream=None):
        _touch("Event.record", stream and stream.device)
        self.seconds = time.perf_counter()

    def wait(self, stream=None):
        _touch("Event.wait", stream and stream.device)

    def query(self):
        return True

    def elapsed_time(self, end):
        return 1e3 * (end.seconds - self.seconds)


class Stream(torch.Stream):
    cuda_stream = 0

    def __new__(cls, device=None, priority=0, **options):
        return _stream(_touch("Stream", device))

    def record_event(self, event=None):
        (event := event or Event()).record(self)
        return event

    def wait_event(self, event):
        event.wait(self)

    def wait_stream(self, stream):
        _touch("Event.record", stream.device)
        _touch("Event.wait", self.device)

    def synchronize(self):
        _touch("synchronize", self.device)


def _stream(device=None):
    """Return a GPU's only stream. Like torch, this does not call the driver."""
    return torch.Stream.__new__(Stream, stream_id=0, device_index=_index(device), device_type=1)


def _properties(device=None):
    identity = {"name": "Emulated GPU", "uuid": f"e0-{_touch('get_device_properties', device)}", "is_integrated": 0}
    major, minor = card.capability()
    return SimpleNamespace(**identity, total_memory=card.total_bytes(), major=major, minor=minor, **A100_CHIP)


def _limit(fraction, device=None):
    card.fractions[_touch("memory fraction", device)] = fraction
    backend.set_limit(_index(device), min(card.usable_bytes(), int(fraction * card.total_bytes())))


def _exchange(index):
    return -1 if index < 0 else backend.exchange_device(index)


def _restore(index):
    return -1 if index < 0 else backend.restore_device(index)


def _is_bf16_supported(including_emulation=True):
    _touch("is_bf16_supported")
    return including_emulation or card.capability() >= (8, 0)


def _memory_info(device=None):
    return card.usable_bytes() - backend.used(_touch("mem_get_info", device)), card.total_bytes()


def _allocated(device=None):
    return backend.used(_touch("memory_stats", device))


def _peak(device=None):
    return backend.peak(_touch("memory_stats", device))


def _generator(device=None):
    """Return the CPU's generator, which stands for that of each GPU."""
    _touch("generator", device)
    return torch.default_generator


REPLACEMENTS = {
    "_lazy_init": _initialise,
    "_lazy_call": lambda *_, **__: None,
    "is_available": lambda: NUM_GPUS > 0,
    "is_initialized": lambda: context.pid is not None,
    "device_count": lambda: NUM_GPUS,
    "current_device": _index,
    "set_device": lambda device: _exchange(_touch("select", device)),
    "_exchange_device": _exchange,
    "_maybe_exchange_device": _restore,
    "get_device_properties": _properties,
    "is_bf16_supported": _is_bf16_supported,
    "Stream": Stream,
    "Event": Event,
    "current_stream": _stream,
    "default_stream": _stream,
    "set_stream": lambda stream: _exchange(stream.device_index),
    "synchronize": partial(_touch, "synchronize"),
    "is_current_stream_capturing": lambda: False,
    "empty_cache": partial(_touch_if_initialised, "empty_cache"),
    "mem_get_info": _memory_info,
    "memory_allocated": _allocated,
    "memory_reserved": _allocated,
    "max_memory_allocated": _peak,
    "max_memory_reserved": _peak,
    "reset_peak_memory_stats": lambda device=None: backend.reset_peak(_touch("memory_stats", device)),
    "set_per_process_memory_fraction": _limit,
    "get_per_process_memory_fraction": lambda device=None: card.fractions.get(_touch("memory fraction", device), 1.0),
    "manual_seed": partial(_touch_if_initialised, "generator"),
    "manual_seed_all": lambda *_, **__: None,
    "initial_seed": lambda: _generator().initial_seed(),
    "get_rng_state": lambda device=None: _generator(device).get_state(),
    "set_rng_state": lambda state, device=None: _generator(device).set_state(state),
}


def install():
    vars(torch.cuda).update(REPLACEMENTS)
    torch.accelerator.current_stream = _stream  # torch's own stream cannot wait for the `Event` above
    for module in (torch.cuda.memory, torch.cuda.random):
        vars(module).update({name: value for name, value in REPLACEMENTS.items() if name in vars(module)})
