"""The isles side of the comparison: an MLP learner, a broker and an outer."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from benchmarks.peers.commands import Commands
from benchmarks.peers.plan import BATCH_SIZE, Plan
from benchmarks.peers.processes import STOP_SECONDS
from isles.ops.processes.child_process import ChildProcess, child_environment
from isles.ops.run_dir import choose_address

if TYPE_CHECKING:
    from isles.proto.run.record import SyncSettings

TOKENS_MAX: Final = 10**12
"""Budget that no comparison reaches."""


class CountingLogger:
    """Counts events by name, and the tokens that are discarded."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.tokens_discarded = 0.0
        """Over all fragments."""

    def _count(self, event: str, **fields: Any) -> None:
        self.counts[event] += 1
        if event == "learner.reset":
            self.tokens_discarded += fields["tokens"]

    debug = info = warning = error = _count


def learn(plan: Plan, commands: Commands) -> None:
    """Run one learner. Its last line records whether all its work was merged."""
    from benchmarks.peers.training import Loop
    from isles import Learner
    from isles.proto.run.record import Budget

    loop, log = Loop(plan), CountingLogger()
    learner = Learner(
        loop.model,
        loop.optimizer,
        broker=plan.address,
        learner=plan.name,
        sync=sync_settings(plan.options, interval_steps=plan.interval),
        budget=Budget(tokens=TOKENS_MAX),
        seed=plan.seed,
        log=log,
        should_stop=commands.stop.is_set,
    )
    learner.start()

    def counts() -> dict[str, float]:
        discarded = log.tokens_discarded / BATCH_SIZE / learner.record.sync.num_fragments
        return {"contributions": log.counts["contribution.sent"], "commits": log.counts["contribution.merged"],
                "discarded": discarded}  # fmt: skip

    loop.wait_for_start(commands)
    while not loop.is_over and not commands.stop.is_set():
        loop.inner_step(lambda: learner.step(tokens=BATCH_SIZE))
        loop.write(**counts())
    is_drained = learner.drain()
    loop.write(is_drained=is_drained, is_last=True, **counts())
    learner.close()


def sync_settings(options: Mapping[str, str], **more: Any) -> SyncSettings:
    """Build sync settings from the options `preset`, `codec` (UP/DOWN) and `fragments`."""
    from isles.proto.run.record import SyncSettings

    up, _, down = options.get("codec", "").partition("/")
    if up:
        more |= {"codec_up": up, "codec_down": down or up}
    if "preset" in options:
        more["preset"] = options["preset"]
    if "fragments" in options:
        more["num_fragments"] = int(options["fragments"])
    sync = SyncSettings(**more)
    return sync.model_copy(update={"num_fragments": sync.num_fragments})  # at every size: the results divide by it


def codec_text(options: Mapping[str, str]) -> str:
    """Return the effective codecs as UP/DOWN."""
    sync = sync_settings(options)
    return f"{sync.codec_up}/{sync.codec_down}"


class BrokerAndOuter:
    """A broker with an empty store, and an outer."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.address = choose_address("")
        self._children: list[ChildProcess] = []

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for child in reversed(self._children):
            child.terminate()
            child.wait(STOP_SECONDS)
            child.close()

    @property
    def is_running(self) -> bool:
        return bool(self._children)

    def start(self) -> None:
        broker = ["--store", str(self._folder / "store"), "--port", str(self.address.control_port)]
        self._children = [self._start("broker", broker), self._start("outer", ["--broker", str(self.address)])]

    def kill(self) -> None:
        """Kill both with SIGKILL."""
        for child in self._children:
            child.kill()
        for child in self._children:
            child.wait(STOP_SECONDS)
            child.close()
        self._children = []

    def _start(self, role: str, own: Sequence[str]) -> ChildProcess:
        log = ["--log-file", str(self._folder / f"{role}.jsonl"), "--exit-with-parent"]
        return ChildProcess([role, *own, *log], output=self._folder / f"{role}.err", environment=child_environment(2))
