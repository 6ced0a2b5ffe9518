"""Fault injection inside `isles up`: set up proxies before the processes start, then run the plan in a thread."""

import math
import queue
import signal
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Self

from isles.ops.audit.invariants import has_passed
from isles.ops.chaos.disk_faults import Ballast
from isles.ops.chaos.plan import Plan
from isles.ops.chaos.proxy import Network
from isles.ops.chaos.report import audit_run
from isles.ops.chaos.runner import Runner
from isles.ops.chaos.scheduler import link_to_relay
from isles.ops.chaos.targets import FolderTargets, Targets, send_signal
from isles.ops.monitor.logs import LogReader, warmup_check
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings
from isles.ops.terminal.faults import FaultProgress
from isles.proto.observability.logs import make_logger
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address
lazy from isles.ops.chaos.report import render
lazy from isles.ops.format import show

JOIN_SECONDS: Final = 10.0
"""Timeout for the thread to undo all active faults."""
BEGIN_SECONDS: Final = 120.0
"""Longest wait after the first round for every worker to contribute before the plan starts anyway."""
WATERMARK_BYTES: Final = 1 << 60
"""Free-space watermark larger than any disk, which makes the broker treat its disk as full."""


class ChaosSession:
    """Context manager that proxies the broker and relays, runs the fault plan and undoes the faults on exit."""

    def __init__(
        self,
        plan: Plan,
        folder: RunFolder,
        *,
        settings: UpSettings,
        broker: Address,
        relays: Mapping[str, str],
        commands: dict[str, list[str]],
        is_ending: Callable[[], bool],
    ) -> None:
        """Prepare the session without starting it.

        The children's `commands` are later modified in place. `relays` maps relay names to addresses.
        """
        self.plan = plan
        self._folder = folder
        self._commands = commands
        self._is_ending = is_ending
        # Each check consumes its own reader's lines. Those of earlier starts must not trigger this plan.
        self._has_round, self._is_settled = (
            warmup_check(LogReader(folder.log("broker"), skips_existing=True).read, workers)
            for workers in ([], list(settings.worker_ids))
        )
        self._begin_by = math.inf
        relay_of = {worker: settings.relay_names.get(region) for worker, region in settings.worker_ids.items()}
        others = {link_to_relay(worker): Address.parse(relays[relay]) for worker, relay in relay_of.items() if relay}
        self._network = Network(broker, list(settings.regions), others) if plan.has_network_faults else None
        targets = FolderTargets(folder, settings.regions, settings.relay_names)
        self.logger = make_logger("chaos", folder.path.name, file=folder.log("chaos"))
        self._messages: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._runner = Runner(
            plan,
            targets,
            logger=self.logger,
            clock=SystemClock(),
            network=self._network,
            store=folder.store,
            disk_filler=BrokerDiskFiller(folder.store, commands, targets),
            relay_store=folder.relay_store,
            on_message=self._messages.put,
        )
        self._thread = threading.Thread(target=self._work, name="chaos", daemon=True)

    def __enter__(self) -> Self:
        if self._network is not None:
            self._network.start()
            self._route_through(self._network.addresses)
        self._thread.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._runner.stop()
        self._thread.join(JOIN_SECONDS)
        if self._network is not None:
            self._network.close()

    def _route_through(self, links: Mapping[str, Address]) -> None:
        """Route the children through the proxies by appending flags. The last occurrence of a flag wins."""
        for name, command in self._commands.items():
            for flag, link in (
                ("--upstream" if command[0] == "broker" else "--broker", name),
                ("--relay", link_to_relay(name)),
            ):
                if link in links:
                    self._commands[name] = [*self._commands[name], flag, str(links[link])]

    def new_messages(self) -> list[str]:
        """Return the fault messages since the last call."""
        return [self._messages.get() for _ in range(self._messages.qsize())]

    def shown(self) -> FaultProgress:
        """Return the current progress of the plan."""
        return self._runner.shown

    def conclude(self, *, is_silent: bool) -> bool:
        """Audit and measure the ended run, write `chaos.json` and print the report.

        Returns whether no guarantee is broken. Errors from reading the store propagate.
        """
        faults = self._runner.records()
        _, measures, findings = audit_run(
            self._folder, self.plan, faults, self._runner.damaged, self.logger, is_ended=True
        )
        if not is_silent:
            show(render(faults, measures, findings))
        return has_passed(findings)

    def _work(self) -> None:
        self._runner.run(self._has_begun, self._is_ending)

    def _has_begun(self) -> bool:
        """Return whether every worker has contributed, which gives a baseline, or the wait for that timed out."""
        now = time.monotonic()
        if self._has_round():
            self._begin_by = min(self._begin_by, now + BEGIN_SECONDS)
        return self._is_settled() or now >= self._begin_by


class BrokerDiskFiller:
    """Makes the broker's disk full: with a ballast file on a small dedicated file system, otherwise by watermark.

    The watermark is a startup setting, so the broker is killed and restarted once to set it and once to clear it.
    """

    def __init__(self, store: Path, commands: dict[str, list[str]], targets: Targets) -> None:
        self._ballast = Ballast(store)
        self._commands = commands
        self._original_command = list(commands["broker"])
        self._targets = targets
        self._has_watermark = False

    def fill(self) -> int:
        if not self._ballast.refusal():
            return self._ballast.fill()
        self._has_watermark = True
        self._commands["broker"] = [*self._original_command, "--disk-free-bytes-min", str(WATERMARK_BYTES)]
        self._restart()
        return 0

    def free(self) -> None:
        self._ballast.free()
        if self._has_watermark:
            self._has_watermark = False
            self._commands["broker"] = self._original_command
            self._restart()

    def _restart(self) -> None:
        for process in self._targets.find():
            if process.role == "broker":
                send_signal(process, signal.SIGKILL)
