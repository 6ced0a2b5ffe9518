"""Kill every process of `isles up` at once, as a power failure would. `support.releases` records such runs."""

import os
import signal
from contextlib import suppress

from isles.brokers.store.places import read_store
from isles.ops.chaos.targets import children_of, command_line
from support.wait import until

NUM_OFFERS = 4
"""A full outbox: one offer of each of two workers for each of two fragments."""


def process_tree(pid):
    return [pid, *(one for child in children_of(pid) for one in process_tree(child))]


def kill_all(launcher):
    """Stop all processes before the first dies, so that none reacts to it."""
    pids = process_tree(launcher.pid)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
    launcher.wait()


def offer_files(run):
    return sorted(run.glob("relays/*/offers/*.offer"))


def fill_outbox(launcher, run):
    """Freeze the home broker, and wait until the relay holds the workers' next contributions."""
    commands = {pid: command_line(pid) for pid in children_of(launcher.pid)}
    [home] = (pid for pid, words in commands.items() if "broker" in words and "relay" not in " ".join(words))
    os.kill(home, signal.SIGSTOP)
    until(lambda: len(offer_files(run)) == NUM_OFFERS, "a full outbox", [launcher])


def checkpoints_and_heads(run):
    """Return each fragment's newest version that has a checkpoint, and its head."""
    with read_store(run) as store:
        heads = store.index.heads()
        found = [store.index.checkpoints(head.fragment, head.version) for head in heads]
    return [(max(one.version for one in stored), head) for stored, head in zip(found, heads, strict=True)]
