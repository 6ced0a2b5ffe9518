"""Measure the peak memory of a broker and a relay whose transfer windows are full.

    .venv/bin/python -P benchmarks/full_windows.py [--clients 8 32] [--mib 96] [--short]

Half of the clients upload a contribution while the others download a payload, directly or through the relay. Every
process has keys and default settings, but no congestion window, so each sender uses all its credit at once, as on a
long, fast link. Exits with 0 if both processes stay below their limit in docker-compose.yml, otherwise 1.
"""

import argparse
import secrets
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # `benchmarks` is not an installed package

from benchmarks.broker import ASK_SECONDS, MIB, STOP_SECONDS, Learner, RunningBroker, manifest_of
from benchmarks.measure.host import announce
from benchmarks.scale.processes import read_cost, wait_for_address
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.processes.child_process import ChildProcess, child_environment
from isles.proto.auth.key_files import client_file
from isles.proto.client.connection import Connection
from isles.proto.client.route import Route
from isles.proto.client.window import Window
from isles.proto.messages import BlobRef, Hello, Stored, Upload
from isles.proto.runtime.digests import digest_of

LIMIT_BYTES: Final = 2 << 30
SERVE: Final = """
from isles.ops.cli.main import main
from isles.proto.client.window import Window
Window.room, Window.piece_bytes = lambda *_: 1 << 40, 1 << 40
main()
"""


class Server(ChildProcess):
    """A broker or relay without a congestion window."""

    def _command(self, arguments: Sequence[str]) -> Sequence[str]:
        return [sys.executable, "-P", "-c", SERVE, *arguments]


class Peer(Learner):
    """A learner that may connect through a relay, and that can store and download a payload."""

    def use(self, route: Route) -> None:
        self.close()
        self._incarnation = secrets.token_hex(8)
        self._connection: Connection = route.connect(Hello(role="worker", id=self._name, incarnation=self._incarnation))
        self._connection.wait_for_welcome(ASK_SECONDS, address=route.address)

    def store(self) -> BlobRef:
        blob = BlobRef(digest=digest_of(self._payload), size_bytes=len(self._payload))
        self._ask(Upload(blob=blob), Stored, self._payload)
        return blob

    def download(self, blob: BlobRef) -> None:
        self._connection.fetch_and_wait(blob, ASK_SECONDS, bytes_max=blob.size_bytes, address=self._address)


@contextmanager
def serve(folder: Path, *flags: str) -> Iterator[tuple[str, int]]:
    """Run a broker or relay, and yield its address and process ID."""
    folder.mkdir()
    arguments = ["broker", f"--store={folder / 'store'}", "--port=0", "--exit-with-parent", *flags]
    with closing(Server(arguments, output=folder / "broker.err", environment=child_environment(2))) as child:
        try:
            yield wait_for_address(folder, child), child.pid
        finally:
            child.terminate()
            child.wait(STOP_SECONDS)


def measure(folder: Path, num_clients: int, size: int, *, has_relay: bool) -> list[int]:
    """Return the peak resident bytes of the broker and of any relay."""
    keys = KeyFolder(folder / "keys")
    relay_key = keys.add("relay", "relay", int(time.time()))
    with ExitStack() as stack:
        address, pid = stack.enter_context(serve(folder / "home", f"--keys={keys.path}"))
        running, pids = RunningBroker(address, keys, pid, folder), [pid]
        names = [f"l{number}" for number in range(num_clients)]
        peers = [
            stack.enter_context(closing(Peer(running, name, manifest_of(size, 1), bytearray(size)))) for name in names
        ]
        peers[0].start_run()
        blob = peers[0].store()
        if has_relay:
            relay, pid = stack.enter_context(serve(folder / "relay", f"--upstream={address}", f"--key={relay_key}"))
            pids.append(pid)
            for name, peer in zip(names, peers, strict=True):
                keys.name_relays(name, ["relay"])
                peer.use(Route(None, client_file(keys.path, name), relay))
        with ThreadPoolExecutor(num_clients) as pool:
            transfers = [pool.submit(peer.contribute) for peer in peers[::2]]
            transfers += [pool.submit(peer.download, blob) for peer in peers[1::2]]
            for transfer in transfers:
                transfer.result()
        costs = [read_cost(pid) for pid in pids]
        if None in costs:
            raise SystemExit("the broker or the relay has ended")
        return [cost.peak_bytes for cost in costs if cost]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, nargs="+", default=[8, 32], help="numbers of clients")
    parser.add_argument("--mib", type=int, default=96, help="size of a payload, in MiB")
    parser.add_argument("--short", action="store_true", help="smoke test: small payloads")
    arguments = parser.parse_args()
    if arguments.short:
        arguments.clients, arguments.mib = [2], 4
    announce()
    Window.room, Window.piece_bytes = lambda *_: 1 << 40, 1 << 40  # type: ignore[method-assign, assignment]
    print(f"{'clients':<9}{'route':<8}{'broker MiB':>12}{'relay MiB':>12}")
    highest = 0
    for num_clients in arguments.clients:
        for route in ("direct", "relay"):
            with tempfile.TemporaryDirectory(prefix="isles-windows-") as folder:
                peaks = measure(Path(folder), num_clients, arguments.mib * MIB, has_relay=route == "relay")
            print(f"{num_clients:<9}{route:<8}" + "".join(f"{peak / MIB:>12.0f}" for peak in peaks), flush=True)
            highest = max(highest, *peaks)
    print(f"limit: {LIMIT_BYTES // MIB} MiB; {'kept' if highest < LIMIT_BYTES else 'exceeded'}")
    return 0 if highest < LIMIT_BYTES else 1


if __name__ == "__main__":
    sys.exit(main())
