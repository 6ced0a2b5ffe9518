"""Tell `break` from an exception in the body of a `for` loop. Python closes the loop's generator alike for both."""

from __future__ import annotations

import dis
import gc
import inspect
import sys
from types import TracebackType


def is_unwinding() -> bool:
    """Return whether an exception is leaving the loop. Call it from the generator that is being closed.

    The exception itself is out of reach, but its traceback already points at the present instruction of the loop.
    After `finally` or `except` in the loop's body, that instruction raises it again instead.
    """
    if sys.is_finalizing():
        return True
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:  # the caller, and wrappers such as tqdm
        frame = frame.f_back
    if frame is None or dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("RERAISE", "RAISE_VARARGS"):
        return True
    return any(isinstance(one, TracebackType) and one.tb_lasti == frame.f_lasti for one in gc.get_referrers(frame))
