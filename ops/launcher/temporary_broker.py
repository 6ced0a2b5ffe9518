"""Get a broker for a run folder, starting one on its store if the run is stopped."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import Final

from isles.brokers.settings import BrokerSettings
from isles.ops.launcher.keys import make_run_keys
from isles.ops.monitor.client import BrokerEndpoint, key_in
from isles.ops.processes.child_process import ChildProcess, child_environment
from isles.ops.run_dir import RunFolder, choose_address
from isles.proto.errors import StoreError, UnreachableError, UsageError
from isles.proto.observability.logs import SilentLogger
lazy from isles.brokers.service import serve

POLL_SECONDS: Final = 0.5
"""Interval between liveness checks while waiting for a broker."""


def live_broker(run_dir: Path, timeout: float) -> BrokerEndpoint | None:
    """Return the broker of a run folder, or None if the run is stopped."""
    folder = RunFolder(run_dir)
    if not folder.is_locked():
        return None
    endpoint = BrokerEndpoint(folder.read_state().address, key_in(run_dir))
    return endpoint if _wait_for_broker(endpoint, folder.is_locked, timeout) else None  # a command may lock it briefly


@contextmanager
def broker_of(run_dir: Path, timeout: float) -> Iterator[BrokerEndpoint]:
    """Yield the broker of a run folder, starting a temporary one if the run is stopped. That one migrates the store."""
    if not (run_dir / "store").is_dir():
        raise UsageError(f"{run_dir} is not a run folder: it has no store. Pass the --run-dir of `isles up`.")
    if endpoint := live_broker(run_dir, timeout):
        yield endpoint
        return
    with (folder := RunFolder(run_dir)), temporary_broker(folder, timeout) as endpoint:
        yield endpoint


@contextmanager
def temporary_broker(folder: RunFolder, timeout: float) -> Iterator[BrokerEndpoint]:
    """Run a broker on the store of a locked run folder for the duration of the context."""
    address, key = choose_address(""), make_run_keys(folder.keys)
    arguments = ["broker", "--store", str(folder.store), "--port", str(address.control_port), "--exit-with-parent"]
    arguments += ["--log-file", str(folder.log("broker")), "--keys", str(folder.keys)]
    child = ChildProcess(arguments, output=folder.errors("broker"), environment=child_environment(1))
    endpoint = BrokerEndpoint(str(address), key)
    try:
        if not _wait_for_broker(endpoint, lambda: child.poll() is None, timeout):
            text = folder.last_output("broker") or f"the broker on {folder.store} ended: see {folder.log('broker')}"
            raise UsageError(text) if child.poll() == UsageError.exit_code else StoreError(text)
        yield endpoint
    finally:
        child.terminate()
        child.wait(timeout)
        child.close()
        folder.tidy()


@contextmanager
def broker_in_thread(settings: BrokerSettings, timeout: float) -> Iterator[BrokerEndpoint]:
    """Run a broker on free loopback ports. Raises as `serve` does."""
    address, should_stop = choose_address(""), Event()
    settings = settings.model_copy(update={"port": address.control_port})
    endpoint = BrokerEndpoint(str(address), None)
    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(serve, settings, logger=SilentLogger(), should_stop=should_stop)
        try:
            if _wait_for_broker(endpoint, lambda: not served.done(), timeout):
                yield endpoint
        finally:
            should_stop.set()
            served.result()


def _wait_for_broker(endpoint: BrokerEndpoint, is_running: Callable[[], bool], timeout: float) -> bool:
    """Wait for a broker; return False if it exits. Raises UnreachableError after `timeout` seconds."""
    connection, deadline = endpoint.connect(), time.monotonic() + timeout
    try:
        while is_running():
            try:
                connection.wait_for_welcome(POLL_SECONDS, address=endpoint.address)
            except UnreachableError:
                if time.monotonic() >= deadline:
                    raise
            else:
                return True
    finally:
        connection.close()
    return False
