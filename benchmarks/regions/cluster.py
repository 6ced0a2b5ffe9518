"""Run a home site and two regions in network namespaces, with a broker, an outer and optional relays."""

import json
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final

from benchmarks.wan.links import Shape, Sites, address
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import child_environment, isles_command

REGIONS: Final = ("us", "eu")
"""Each region has its own link. The home site is site 0, and its link is unlimited."""
PORT: Final = 7700
START_SECONDS: Final = 60.0
ANSWER_SECONDS: Final = 600.0
STOP_SECONDS: Final = 20.0
COMPUTING: Final = 8
"""Processes that share the cores: each gets one thread."""


@dataclass
class Cluster:
    """Starts the processes at each site and stops them on close."""

    sites: Sites
    scratch: Path
    with_relays: bool
    keys: KeyFolder
    children: list[subprocess.Popen[Any]] = field(default_factory=list)

    @property
    def home(self) -> str:
        """The home broker's address."""
        return f"tcp://{address(0)}:{PORT}"

    def entry_address(self, region: str) -> str:
        """Return the address that a region's workers connect to."""
        return f"tcp://{address(1 + REGIONS.index(region))}:{PORT}" if self.with_relays else self.home

    def key(self, name: str) -> Path:
        return self.keys.path / f"{name}.key"

    def shape(self, shape: Shape) -> None:
        """Configure the regional links."""
        self.sites.shape_each([Shape(), *([shape] * len(REGIONS))])

    def log(self, name: str) -> Path:
        """Return the path of a process's JSON log."""
        return self.scratch / f"{name}.jsonl"

    def events(self, name: str, event: str) -> list[dict[str, Any]]:
        """Return a process's log events of one type, in order."""
        path = self.log(name)
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        return [output for line in lines if f'"{event}"' in line and (output := json.loads(line))["event"] == event]

    def update_bytes(self) -> dict[tuple[int, int], int]:
        """Read the update size of each (fragment, version) from the home broker's index."""
        index = sqlite3.connect(f"file:{self.scratch / 'home' / 'index.sqlite'}?mode=ro", uri=True)
        with closing(index):
            rows = index.execute("SELECT fragment, version, update_bytes FROM versions").fetchall()
        return {(fragment, version): num_bytes for fragment, version, num_bytes in rows}

    def start(self, site: int, role: str, *own: str, name: str = "") -> None:
        """Start `isles ROLE` at a site."""
        flags = ["--log-file", str(self.log(name or role)), "--log-level", "debug"]
        self._spawn(site, isles_command(role, *own, *flags), subprocess.DEVNULL, subprocess.DEVNULL)

    def start_role(self, site: int, *arguments: str) -> RoleProcess:
        """Start this program at a site in another role, controlled through standard input."""
        program = [sys.executable, "-P", str(Path(__file__).with_name("run.py")), *arguments]
        return RoleProcess(self._spawn(site, program, subprocess.PIPE, subprocess.PIPE))

    def _spawn(self, site: int, command: Sequence[str], given: int, output: int) -> subprocess.Popen[Any]:
        with (self.scratch / "errors").open("ab") as errors:
            child = subprocess.Popen(
                self.sites.command(site, list(command)),
                stdin=given,
                stdout=output,
                stderr=errors,
                env=child_environment(COMPUTING),
                text=True,
            )
        self.children.append(child)
        return child

    def wait_for(self, path: Path) -> None:
        """Wait for a file to appear. Exits with an error on timeout."""
        deadline = time.monotonic() + START_SECONDS
        while not path.exists():
            self.check()
            if time.monotonic() >= deadline:
                raise SystemExit(f"{path} did not appear within {START_SECONDS:g} s: {self.errors()}")
            time.sleep(0.05)

    def check(self) -> None:
        """Exit with an error if any process has ended unexpectedly."""
        for child in self.children:
            if child.poll() not in (None, 0):
                raise SystemExit(f"{child.args!r:.300} ended with {child.returncode}: {self.errors()}")

    def errors(self) -> str:
        """Return the tail of the processes' output."""
        path = self.scratch / "errors"
        return path.read_text(encoding="utf-8", errors="replace")[-2000:] if path.exists() else "nothing was printed"

    def close(self) -> None:
        """Stop all processes, newest first. Idempotent."""
        for child in reversed(self.children):
            if child.stdin is not None:
                child.stdin.close()
            elif child.poll() is None:
                child.terminate()
        for child in reversed(self.children):
            _end(child)
        self.children.clear()


def _end(child: subprocess.Popen[Any]) -> None:
    try:
        child.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()
    if child.stdout is not None:
        child.stdout.close()


class RoleProcess:
    """A process that reads commands from standard input and answers each with a JSON line."""

    def __init__(self, process: subprocess.Popen[Any]) -> None:
        self._process = process

    def send(self, command: str) -> None:
        given: IO[str] | None = self._process.stdin
        assert given is not None
        given.write(command + "\n")
        given.flush()

    def answer(self) -> dict[str, Any]:
        """Read the next reply. The first one signals readiness."""
        output: IO[str] | None = self._process.stdout
        assert output is not None
        line = output.readline()
        if not line:
            raise SystemExit(f"{self._process.args!r:.300} ended: see what it printed in the scratch folder")
        found: dict[str, Any] = json.loads(line)
        return found


@contextmanager
def start_cluster(
    sites: Sites,
    scratch: Path,
    *,
    with_relays: bool,
    workers: dict[str, list[str]],
    connections: int = 1,
    with_outer: bool = True,
) -> Iterator[Cluster]:
    """Run a home broker with keys, an outer and, if `with_relays`, a relay in each region."""
    scratch.mkdir(parents=True)
    made = Cluster(sites, scratch, with_relays, _make_keys(scratch, workers))
    try:
        store = scratch / "home"
        made.start(0, "broker", "--store", str(store), "--keys", str(made.keys.path), *_at(0), name="home")
        made.wait_for(store / "address")
        if with_outer:
            made.start(
                0, "outer", "--broker", made.home, "--key", str(made.key("outer")), "--scratch-dir", str(scratch)
            )
        for site, region in enumerate(REGIONS if with_relays else (), 1):
            name = f"relay-{region}"
            own = ["--upstream", made.home, "--key", str(made.key(name)), "--region", region]
            own += ["--upstream-connections", str(connections), "--store", str(scratch / name)]
            made.start(site, "broker", *own, *_at(site), name=name)
            made.wait_for(scratch / name / "address")
        yield made
        made.check()
    finally:
        made.close()


def _at(site: int) -> list[str]:
    return ["--bind", f"tcp://{address(site)}", "--port", str(PORT)]


def _make_keys(scratch: Path, workers: dict[str, list[str]]) -> KeyFolder:
    keys, now = KeyFolder(scratch / "keys"), int(time.time())
    for name in ("outer", "prober"):
        keys.add(name, "outer", now)
    keys.add("creator", "worker", now)
    keys.add("reporter", "operator", now)
    for region in REGIONS:
        keys.add(f"relay-{region}", "relay", now)
        for name in workers.get(region, []):
            keys.add(name, "worker", now, relays=[f"relay-{region}"])
    return keys
