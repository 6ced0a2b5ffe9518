"""Two broker processes on one shared store, each with its own disk and copy of the keys, and their clients."""

import http.client
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from isles.ops.admin.key_dir import KeyFolder
from support.ports import free_ports
from support.wait import WAIT_SECONDS, until

ISLES = Path(sys.executable).with_name("isles")


def probe(port, path):
    """Return the status and body of a health probe, or None if nothing answers."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        try:
            connection.request("GET", path)
            reply = connection.getresponse()
            return reply.status, reply.read().decode().strip()
        except OSError:
            return None


class Process(subprocess.Popen):
    """An isles command whose output goes to a file."""

    def __init__(self, arguments, log, environment):
        self.log, self._lines, self._offset = log, [], 0
        with log.open("wb") as file:
            super().__init__([ISLES, *map(str, arguments)], env=environment, cwd=log.parent, stdout=file, stderr=file)

    def events(self, *names):
        with self.log.open("rb") as file:
            file.seek(self._offset)
            data = file.read().rpartition(b"\n")[0]
        self._offset += len(data)
        self._lines += [json.loads(line) for line in data.splitlines() if line.startswith(b'{"')]
        return [line for line in self._lines if line["event"] in names]

    def wait_for(self, *names, after=0):
        """Wait until there are more than `after` such events, and return the next."""
        found = until(lambda: self.events(*names)[after:], names, [self], details=lambda: self.log.read_text()[-3000:])
        return found[0]

    def wait_for_next(self, name):
        return self.wait_for(name, after=len(self.events(name)))

    def output(self, code=0):
        """Wait for the exit code `code`, and return the output."""
        assert self.wait(WAIT_SECONDS) == code, self.log.read_text()[-3000:]
        return self.log.read_text()


class BrokerPair:
    """Brokers `a` and `b`. Each start uses the keys as they are in `keys`, whatever the brokers have changed."""

    def __init__(self, folder, index, blobs, environment):
        self.folder, self.index, self.blobs = folder, index, blobs
        self.keys = KeyFolder(folder / "keys")
        self.keys.make(0)
        self.ports = {"a": free_ports(4)[0], "b": free_ports(4)[0]}
        self.address = ",".join(f"tcp://127.0.0.1:{port}" for port in self.ports.values())
        self.brokers, self.processes = {}, []
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("ISLES_", "AWS_", "PG"))}
        self._environment = kept | environment | {"OMP_NUM_THREADS": "1"}

    def start(self, *arguments):
        log = self.folder / f"{len(self.processes)}-{arguments[0]}.log"
        self.processes.append(Process(arguments, log, self._environment))
        return self.processes[-1]

    def start_broker(self, name, *flags):
        """Start a broker on a new disk, and wait until it is active or standing by."""
        disk, port = self.folder / name, self.ports[name]
        shutil.copytree(self.keys.path, disk / "keys")
        self.brokers[name] = self.start(
            *("broker", "--index", self.index, "--blobs", self.blobs, "--port", port, "--health-port", port + 3),
            *("--store", disk / "store", "--keys", disk / "keys", *flags),
        )
        self.brokers[name].wait_for("broker.started", "broker.standby")

    def destroy(self, name):
        """Kill a broker and delete its disk."""
        broker = self.brokers.pop(name)
        broker.kill()
        broker.wait()
        shutil.rmtree(self.folder / name)

    def probe(self, name, path="/healthz"):
        return probe(self.ports[name] + 3, path)

    def active(self):
        """Wait for an active broker, and return its name."""
        return until(lambda: [name for name in self.brokers if self.probe(name) == (200, "active")], "a broker")[0]

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait()
