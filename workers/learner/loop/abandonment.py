"""Tell `break` from an exception in the body of a `for` loop. Python closes the loop's generator alike for both.

It also ignores what a closing generator raises, so `raise_in_caller` delivers such an error.
"""

import inspect
import sys
from functools import cache
from types import CodeType, FrameType

_RAISED: set[tuple[CodeType, int]] = set()
"""The instructions of the watched loops that have raised an exception. Those of `break` and `return` never do."""
_PENDING: dict[FrameType, BaseException] = {}
"""The errors of `raise_in_caller`, by the frame that is to raise them."""


def watch_caller() -> None:
    """Note the exceptions of the function that iterates. Call it from the generator, before it first yields."""
    if (frame := _caller()) is not None:
        events = sys.monitoring.events
        sys.monitoring.set_local_events(_tool(), frame.f_code, events.RAISE | events.RERAISE)


def is_unwinding() -> bool:
    """Return whether an exception is leaving the loop. Call it from the generator that is being closed."""
    return sys.is_finalizing() or (frame := _caller()) is None or (frame.f_code, frame.f_lasti) in _RAISED


def raise_in_caller(error: BaseException) -> None:
    """Have the function that has left the loop raise at its next instruction. Call it as `is_unwinding`."""
    if (frame := _caller()) is None:
        raise error
    _PENDING[frame] = error
    watched = sys.monitoring.get_local_events(_tool(), frame.f_code)
    sys.monitoring.set_local_events(_tool(), frame.f_code, watched | sys.monitoring.events.INSTRUCTION)


def _caller() -> FrameType | None:
    frame: FrameType | None = sys._getframe(2)  # noqa: SLF001 - documented
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:  # the loop's, and wrappers such as tqdm
        frame = frame.f_back
    return frame


@cache
def _tool() -> int:
    tool = next(one for one in (4, 3, 5, 2) if sys.monitoring.get_tool(one) is None)
    sys.monitoring.use_tool_id(tool, "isles")
    for event in (sys.monitoring.events.RAISE, sys.monitoring.events.RERAISE):
        sys.monitoring.register_callback(tool, event, _note_raise)
    sys.monitoring.register_callback(tool, sys.monitoring.events.INSTRUCTION, _raise_pending)
    return tool


def _note_raise(code: CodeType, *_: object) -> None:
    _RAISED.add((code, sys._getframe(1).f_lasti))  # noqa: SLF001 - the event's offset differs for a call


def _raise_pending(code: CodeType, *_: object) -> None:
    if (error := _PENDING.pop(sys._getframe(1), None)) is None:  # noqa: SLF001 - another thread may run this code too
        return
    if all(frame.f_code is not code for frame in list(_PENDING)):
        watched = sys.monitoring.get_local_events(_tool(), code)
        sys.monitoring.set_local_events(_tool(), code, watched & ~sys.monitoring.events.INSTRUCTION)
    raise error
