"""The fork server. It reads requests from standard input, and ends when its client closes that."""

import atexit
import ctypes
import gc
import io
import json
import os
import runpy
import signal
import socket
import sys
import threading
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

from isles.workers.tracking import startup
from support.fork_server.client import Client
from support.fork_server.preload import Libraries

REQUEST_BYTES_MAX = 1 << 18
CLONE_NEWNET = 0x40000000


def import_folders(request):
    """Return the folders that the interpreter would put first on `sys.path`."""
    folder, script = Path(request["folder"]), request["program"][0]
    paths = [folder / path for path in request["environment"].get("PYTHONPATH", "").split(os.pathsep) if path]
    paths = [path for path in paths if path != Path(*startup.__path__)]  # `adapt` does what its sitecustomize would
    if "-P" not in request["options"]:
        paths.insert(0, folder if script.startswith("-") else (folder / script).resolve().parent)
    return list(map(str, paths))


def serve(link, libraries):
    """Fork for each request. Return only in a new process, with its request and its file descriptors."""
    while True:
        message, descriptors, *_ = socket.recv_fds(link, REQUEST_BYTES_MAX, 4)
        if not message:
            os._exit(0)
        request = json.loads(message)
        if conflicts := libraries.conflicts(request["environment"], import_folders(request)):
            report_cold_start(request, conflicts)
        else:
            if not (parent := os.fork()):
                if os.fork():
                    os._exit(0)  # the client adopts the orphan
                link.close()
                return request, descriptors
            os.waitpid(parent, 0)
        close_all(descriptors)


def report_cold_start(request, conflicts):
    """Add the reason to the report of `support.cpu_time`. Otherwise, a needless cold start only shows as lost time."""
    if path := os.environ.get("TEST_CPU_REPORT"):
        with open(path, "a", encoding="utf-8") as file:
            file.write(f"# cold start because of {', '.join(sorted(conflicts))}: {request['program'][:2]}\n")


def close_all(descriptors):
    for descriptor in descriptors:
        os.close(descriptor)


def open_streams(descriptors, is_unbuffered):
    """Replace the standard streams, and buffer them as the interpreter would."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.dup2(descriptors[number], number)
        old, is_raw = getattr(sys, name), is_unbuffered and number > 0
        file = os.fdopen(number, "wb" if number else "rb", buffering=0 if is_raw else -1, closefd=False)
        by_line = not is_raw and (number == 2 or file.isatty())
        stream = io.TextIOWrapper(file, old.encoding, old.errors, "\n", line_buffering=by_line, write_through=is_raw)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def set_command_line(words):
    """Overwrite what `ps` and `isles chaos` read."""
    sys.orig_argv = words
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(") ")[2].split()[45:47])
    with open("/proc/self/mem", "r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write(os.fsencode("\0".join(words))[: end - start - 1].ljust(end - start, b"\0"))


def enter_namespace(path):
    with open(path, "rb") as file:
        assert ctypes.CDLL(None).setns(file.fileno(), CLONE_NEWNET) == 0


def inherit(request, streams):
    """Take what a child inherits from its parent, except the signal mask."""
    os.chdir(request["folder"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["environment"])
    open_streams(streams, "-u" in request["options"] or bool(os.environ.get("PYTHONUNBUFFERED")))
    set_command_line([sys.executable, *request["options"], *request["program"]])
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)


def run(program):
    """Run a program as the interpreter would, and return its exit code, which is negative for a signal."""
    try:
        match program:
            case ["-m", module, *arguments]:
                sys.argv = ["-m", *arguments]
                runpy.run_module(module, run_name="__main__", alter_sys=True)
            case ["-c", text, *arguments]:
                sys.argv = ["-c", *arguments]
                exec(text, {})
            case _:
                sys.argv = program
                loader = SourceFileLoader("__main__", os.path.abspath(program[0]))
                script = sys.modules["__main__"] = ModuleType("__main__")  # runpy would change sys.argv[0]
                script.__file__ = loader.path
                exec(loader.source_to_code(loader.get_data(loader.path), loader.path), vars(script))
    except SystemExit as end:
        if isinstance(end.code, int | None):
            return (end.code or 0) % 256
        sys.stderr.write(f"{end.code}\n")
        return 1
    except BaseException as error:  # noqa: BLE001 - the interpreter prints any
        sys.last_value = error
        sys.audit("sys.excepthook", sys.excepthook, *sys.exc_info())
        sys.excepthook(*sys.exc_info())
        return -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    return 0


def leave(code):
    """Exit without unloading the modules, which takes half a second."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()
    if code < 0:
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def main():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # it shares its client's process group
    gc.disable()
    libraries = Libraries()
    gc.freeze()
    link = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "r+b") as null:
        for number in range(3):
            os.dup2(null.fileno(), number)
    link.send(b".")
    while True:
        request, descriptors = serve(link, libraries)
        if request["is_new_session"]:
            os.setsid()
        if request["namespace"]:
            enter_namespace(request["namespace"])
        # A process can adopt only its descendants. So it forks a server of its own, before it changes anything.
        client_end, link = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            break
        client_end.close()
        close_all(descriptors)
    link.close()
    Client(client_end).install()
    reply, *streams = descriptors
    inherit(request, streams)
    os.write(reply, b"%d" % os.getpid())
    close_all(descriptors)
    libraries.adapt(import_folders(request))
    gc.enable()
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    leave(run(request["program"]))


if __name__ == "__main__":
    main()
