"""Limit where a thread, and every process that it starts, may write. Linux's Landlock lets any user do that."""

import ctypes
import errno
import os
import platform
import struct
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from enum import IntEnum
from pathlib import Path
from threading import Thread
from typing import Final

THREAD_NAME: Final = "limited writes"

CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446
"""System calls, which have these numbers on every processor."""
GET_VERSION: Final = 1
PATH_BENEATH: Final = 1
WRITE_FILE, REFER, TRUNCATE = 1 << 1, 1 << 13, 1 << 14
CHANGE_ENTRIES: Final = sum(1 << bit for bit in range(4, 13))
"""The rights to remove and to make each kind of file."""
REFER_SINCE, TRUNCATE_SINCE = 2, 3
"""Versions of Landlock, in Linux 5.19 and 6.2."""

PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS = 22, 38
SECCOMP_MODE_FILTER: Final = 2
SECCOMP_ALLOW, SECCOMP_DENY = 0x7FFF0000, 0x00050000 | errno.EACCES
NUMBER_OFFSET, THIRD_ARGUMENT_OFFSET = 0, 32
TRUNCATING_CALLS: Final = {"x86_64": (76, 257), "aarch64": (45, 56)}
"""Processor -> the numbers of `truncate` and `openat`."""


class _Bpf(IntEnum):
    LOAD = 0x20
    AND = 0x54
    SKIP_BY_EQUALITY = 0x15
    RETURN = 0x06


def is_available() -> bool:
    """Return whether this system can limit writes. macOS, gVisor and Linux before 5.13 cannot."""
    version = _version()
    return version >= TRUNCATE_SINCE or (version > 0 and platform.machine() in TRUNCATING_CALLS)


def allows_moves() -> bool:
    """Return whether limited code can move a file to another folder. Before Linux 5.19, that always fails."""
    return _version() >= REFER_SINCE


def call_limited[Result](writable: Iterable[Path], work: Callable[[], Result]) -> Result:
    """Call `work` in a new thread that can create, change and remove files only at or below the `writable` paths.

    The limit is permanent, and inherited by the threads and processes that `work` starts. Links are followed.
    """
    outcome = Future[Result]()

    def run() -> None:
        try:
            _limit_this_thread(writable)
            outcome.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised in the caller
            outcome.set_exception(error)

    Thread(target=run, name=THREAD_NAME, daemon=True).start()  # unlike a pool's thread, it does not delay Ctrl-C
    return outcome.result()


def _version() -> int:
    try:
        return _call("syscall", CREATE_RULESET, None, 0, GET_VERSION) if sys.platform == "linux" else 0
    except OSError:
        return 0


def _limit_this_thread(writable: Iterable[Path]) -> None:
    version = _version()
    on_files = WRITE_FILE | (TRUNCATE if version >= TRUNCATE_SINCE else 0)
    on_folders = on_files | CHANGE_ENTRIES | (REFER if version >= REFER_SINCE else 0)
    handled = struct.pack("=Q", on_folders)
    ruleset = _call("syscall", CREATE_RULESET, handled, len(handled), 0)
    try:
        for path in writable:
            _allow(ruleset, path, on_folders if path.is_dir() else on_files)
        _call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        _call("syscall", RESTRICT_SELF, ruleset, 0)
    finally:
        os.close(ruleset)
    if version < TRUNCATE_SINCE:
        _deny_truncation_by_name()


def _allow(ruleset: int, path: Path, rights: int) -> None:
    descriptor = os.open(path, os.O_PATH)
    try:
        _call("syscall", ADD_RULE, ruleset, PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
    finally:
        os.close(descriptor)


def _deny_truncation_by_name() -> None:
    """Use seccomp against the two ways to empty a file without opening it for writing, which early Landlock allows."""
    truncate, openat = TRUNCATING_CALLS[platform.machine()]
    program = [  # operation, lines skipped if equal, lines skipped if not, operand
        (_Bpf.LOAD, 0, 0, NUMBER_OFFSET),
        (_Bpf.SKIP_BY_EQUALITY, 4, 0, truncate),
        (_Bpf.SKIP_BY_EQUALITY, 0, 4, openat),
        (_Bpf.LOAD, 0, 0, THIRD_ARGUMENT_OFFSET),
        (_Bpf.AND, 0, 0, os.O_ACCMODE | os.O_TRUNC),
        (_Bpf.SKIP_BY_EQUALITY, 0, 1, os.O_RDONLY | os.O_TRUNC),
        (_Bpf.RETURN, 0, 0, SECCOMP_DENY),
        (_Bpf.RETURN, 0, 0, SECCOMP_ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *line) for line in program))
    _call("prctl", PR_SET_SECCOMP, SECCOMP_MODE_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)), 0, 0)


def _call(function: str, *arguments: int | bytes | None) -> int:
    """Call a function of the C library. Raises OSError."""
    words = (ctypes.c_long(one) if isinstance(one, int) else one for one in arguments)
    result: int = ctypes.CDLL(None, use_errno=True)[function](*words)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
