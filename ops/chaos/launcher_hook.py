"""Faults inside `isles up`: links before its processes start, a thread that carries out the plan while they run."""

from __future__ import annotations

import math
import queue
import signal
import threading
import time
from collections.abc import Callable, Mapping
from copy import copy
from pathlib import Path
from typing import Final, Self

from isles.ops.audit.invariants import is_kept
from isles.ops.chaos.disk_faults import Ballast
from isles.ops.chaos.plan import Plan
from isles.ops.chaos.proxy import Network
from isles.ops.chaos.report import conclude
from isles.ops.chaos.runner import Runner
from isles.ops.chaos.scheduler import link_to_relay
from isles.ops.chaos.targets import FolderTargets, Targets, send_signal
from isles.ops.launcher.run_dir import RunFolder
from isles.ops.monitor.logs import LogReader, settled
from isles.ops.settings import UpSettings
from isles.ops.terminal.faults import FaultsShown
from isles.proto.observability.logs import make_logger
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.address import Address

JOIN_SECONDS: Final = 10.0
"""For the thread to undo everything."""
BEGIN_SECONDS: Final = 120.0
"""After the first round, for everybody to contribute before the plan begins without them."""
WATERMARK_BYTES: Final = 1 << 60
"""More than any disk has free: with it, a broker finds every disk too full."""


class Disturbance:
    """`with` puts links in front of broker and relays, carries the plan out, and undoes all of it at the end."""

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
        """Starts nothing. `commands` are those of the children, to be changed; `relays` is relay -> address."""
        self.plan = plan
        self._folder = folder
        self._commands = commands
        self._is_ending = is_ending
        log = LogReader(folder.log("broker"))
        log.read()  # what happened in earlier starts does not begin this plan
        self._has_round = settled(copy(log).read, ())
        self._is_settled = settled(log.read, list(settings.worker_ids))
        self._begin_by = math.inf
        relay_of = {worker: settings.relay_names.get(region) for worker, region in settings.worker_ids.items()}
        others = {link_to_relay(worker): Address.parse(relays[relay]) for worker, relay in relay_of.items() if relay}
        self._network = Network(broker, list(settings.regions), others) if plan.has_network_faults else None
        targets = FolderTargets(folder, settings.regions, settings.relay_names)
        self.logger = make_logger("chaos", folder.path.name, file=folder.log("chaos"))
        self._news: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._runner = Runner(
            plan,
            targets,
            logger=self.logger,
            clock=SystemClock(),
            network=self._network,
            store=folder.store,
            room=BrokerRoom(folder.store, commands, targets),
            relay_store=folder.relay_store,
            tell=self._news.put,
        )
        self._thread = threading.Thread(target=self._work, name="chaos", daemon=True)

    def __enter__(self) -> Self:
        if self._network is not None:
            self._network.start()
            self._lead_through(self._network.addresses)
        self._thread.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._runner.stop()
        self._thread.join(JOIN_SECONDS)
        if self._network is not None:
            self._network.close()

    def _lead_through(self, links: Mapping[str, Address]) -> None:
        """Has everybody dial a link: of what is said twice on a command line, the last counts."""
        for name, command in self._commands.items():
            for flag, link in (
                ("--upstream" if command[0] == "broker" else "--broker", name),
                ("--relay", link_to_relay(name)),
            ):
                if link in links:
                    self._commands[name] = [*self._commands[name], flag, str(links[link])]

    def news(self) -> list[str]:
        """Sentences about the faults since the last call."""
        return [self._news.get() for _ in range(self._news.qsize())]

    def shown(self) -> FaultsShown:
        """What a display shows of them."""
        return self._runner.shown

    def conclude(self, *, is_silent: bool) -> bool:
        """After the end of the run: checks and measures it, writes `chaos.json`, and tells. Whether all was kept.

        Raises what reading the store raises.
        """
        from isles.ops.chaos.report import render
        from isles.ops.terminal.format import show

        faults = self._runner.records()
        _, measures, findings = conclude(
            self._folder, self.plan, faults, self._runner.damaged, self.logger, is_ended=True
        )
        if not is_silent:
            show(render(faults, measures, findings))
        return is_kept(findings)

    def _work(self) -> None:
        self._runner.run(self._has_begun, self._is_ending)

    def _has_begun(self) -> bool:
        """Whether everybody contributes, so that it can be seen what a fault changes; or somebody does not for long."""
        now = time.monotonic()
        if self._has_round():
            self._begin_by = min(self._begin_by, now + BEGIN_SECONDS)
        return self._is_settled() or now >= self._begin_by


class BrokerRoom:
    """Takes the room of a broker: its file system's if that is a small one of its own, else through its watermark.

    The watermark is a setting of the process, so the broker is killed and comes back with it: twice, since it is taken
    away the same way.
    """

    def __init__(self, store: Path, commands: dict[str, list[str]], targets: Targets) -> None:
        self._ballast = Ballast(store)
        self._commands = commands
        self._usual = list(commands["broker"])
        self._targets = targets
        self._has_watermark = False

    def fill(self) -> int:
        if not self._ballast.refusal():
            return self._ballast.fill()
        self._has_watermark = True
        self._commands["broker"] = [*self._usual, "--disk-free-bytes-min", str(WATERMARK_BYTES)]
        self._restart()
        return 0

    def free(self) -> None:
        self._ballast.free()
        if self._has_watermark:
            self._has_watermark = False
            self._commands["broker"] = self._usual
            self._restart()

    def _restart(self) -> None:
        for process in self._targets.find():
            if process.role == "broker":
                send_signal(process, signal.SIGKILL)
