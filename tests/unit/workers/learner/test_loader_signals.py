"""`DataLoader` workers under the signals that a scheduler or a terminal sends to a whole job."""

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader

from isles.workers.learner import loader_signals
from isles.workers.learner.loader_signals import STOP_SIGNALS, protect_loader_workers, shield_spawned_workers
from support.platforms import needs_linux
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.filterwarnings("ignore:This (DataLoader will create|process .* is multi-threaded)")


@pytest.fixture(autouse=True)
def _default_handlers(monkeypatch):
    monkeypatch.setattr(loader_signals, "_OWNERS", {})
    before = {number: signal.signal(number, signal.SIG_DFL) for number in STOP_SIGNALS}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


def loader_of(read, **options):
    return DataLoader(range(9), num_workers=1, collate_fn=lambda _: read(), multiprocessing_context="fork", **options)


def blocked_signals():
    return signal.pthread_sigmask(signal.SIG_BLOCK, ()) & set(STOP_SIGNALS)


@pytest.mark.long
@pytest.mark.parametrize("number", STOP_SIGNALS)
@needs_linux
def test_a_worker_survives_a_handled_signal_but_obeys_its_parent(number):
    signal.signal(number, lambda *_: None)
    batches = iter(loader_of(os.getpid))
    pid = next(batches)
    subprocess.run([sys.executable, "-S", "-c", f"import os; os.kill({pid}, {int(number)})"], check=True)
    # Take every batch: a worker that is ended while it prefetches may hold a lock which the loader's shutdown needs.
    assert [next(batches) for _ in range(8)] == [pid] * 8
    [worker] = batches._workers
    worker.terminate()
    worker.join(WAIT_SECONDS)
    assert worker.exitcode == 0


@needs_linux
def test_only_handled_signals_are_filtered():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    assert next(iter(loader_of(blocked_signals))) == set()
    signal.signal(signal.SIGHUP, lambda *_: None)
    assert next(iter(loader_of(blocked_signals))) == {signal.SIGHUP}
    protect_loader_workers(object())
    assert next(iter(loader_of(blocked_signals))) == {signal.SIGHUP, signal.SIGTERM}


def test_a_worker_that_cannot_filter_signals_leaves_the_process_group(monkeypatch):
    monkeypatch.delattr(signal, "sigtimedwait", raising=False)
    signal.signal(signal.SIGTERM, lambda *_: None)
    calls = []
    loader = loader_of(lambda: (os.getpgrp() == os.getpid(), calls), worker_init_fn=calls.append)
    shield_spawned_workers(loader)
    shield_spawned_workers(loader)
    assert next(iter(loader)) == (True, [0])


@pytest.mark.parametrize(
    ("source", "has_thread", "may_fork", "lasts"),
    [
        ("if __name__ == '__main__': train()", False, True, False),
        ("if __name__ == '__main__': train()", True, False, False),
        ("if __name__ == '__main__': set_start_method('forkserver')", False, False, False),
        ("train()", True, True, True),
    ],
    ids=["default", "threads", "chosen", "no guard"],
)
def test_a_script_that_cannot_be_forked_keeps_forkserver(monkeypatch, tmp_path, source, has_thread, may_fork, lasts):
    (path := tmp_path / "train.py").write_text(source)
    monkeypatch.setitem(
        sys.modules, "__main__", SimpleNamespace(__file__=str(path), pool=has_thread and threading.Thread())
    )
    monkeypatch.setattr(loader_signals.FORKING, "add", (added := []).append)
    assert (loader_signals._may_fork([]), bool(added)) == (may_fork, lasts)


@pytest.mark.parametrize(
    ("chosen", "own", "expected"),
    [("forkserver", None, "fork"), ("forkserver", "forkserver", "forkserver"), ("spawn", None, None)],
)
def test_fork_replaces_only_pythons_default_start_method(monkeypatch, chosen, own, expected):
    monkeypatch.setattr(multiprocessing, "get_start_method", lambda allow_none: chosen)
    signal.signal(signal.SIGTERM, lambda *_: None)
    loader = DataLoader(range(9), num_workers=1, multiprocessing_context=own)
    shield_spawned_workers(loader)
    assert (loader.multiprocessing_context and loader.multiprocessing_context.get_start_method()) == expected
