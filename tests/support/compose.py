"""Run the services of a compose file as local processes, with the commands and variables that Compose gives them.

Only paths and addresses are rewritten: each container is a folder with links to its volumes, and each service that
listens gets ports on loopback. Limits, restarts and mounts of single files are not imitated.
"""

import json
import os
import re
import shutil
from graphlib import TopologicalSorter
from pathlib import Path
from tempfile import mkdtemp

from support.fork_server.client import RELEASED_ENTRY
from support.ports import HOST, free_ports

RELEASED_CONTAINER_ENTRY = """
import os, pathlib, sys
from isles.ops.cli import container
root = pathlib.Path(os.environ["CONTAINER_ROOT"])
container.INPUT_DIR, container.SLOTS_DIR = root / "input", root / "data/_slots"
sys.exit(container.main(sys.argv[2:]))
"""
"""The entry point of a release whose mount points are fixed."""


class LocalProject:
    """A Compose project in `folder`, which is also its input folder. `start` is the fixture of that name."""

    def __init__(self, start, base, source):
        self._start, self._base, self._ports = start, base, {}
        self.folder = base / "project"
        self.folder.mkdir()
        self.running = {}
        self._sockets = None
        self.use(source)

    def use(self, source, python_path=None):
        """Take the compose files in `source`. With `python_path`, run the release that is there."""
        self._python_path = python_path
        for path in source.glob("docker-compose*.yml"):
            shutil.copy(path, self.folder)

    def services(self, **variables):
        output = self._start("docker-compose", "config", "--format=json", folder=self.folder, **variables).finish()
        return json.loads(output)["services"]

    def up(self, *names, **variables):
        """Start the services, or `names` and their dependencies, that are not running. Wait for those that run once.

        Return the first of these that fails, or None.
        """
        services = self.services(**variables)
        needs = {name: one.get("depends_on", {}) for name, one in services.items()}
        conditions = {(name, how["condition"]) for one in needs.values() for name, how in one.items()}
        order = list(TopologicalSorter(needs).static_order())
        wanted = set(names or services)
        for name in reversed(order):
            wanted |= set(needs[name]) if name in wanted else set()
        for name in (name for name in order if name in wanted):
            for number in range(1, services[name].get("deploy", {}).get("replicas", 1) + 1):
                container = name if number == 1 else f"{name}-{number}"
                if container not in self.running or self.running[container].poll() is not None:
                    self.running[container] = self.run(name, services[name], container=container)
            process = self.running.get(name)
            if (name, "service_healthy") in conditions:
                process.expect("broker.started")
            if (name, "service_completed_successfully") in conditions:
                process.until(lambda process=process: process.poll() is not None)
                if process.returncode:
                    return process
        return None

    def wait(self, **variables):
        """Start `docker compose run --rm wait`."""
        return self.run("wait", self.services(COMPOSE_PROFILES="wait", **variables)["wait"])

    def down(self):
        for process in reversed(self.running.values()):
            process.close()
        self.running.clear()
        if self._sockets:
            shutil.rmtree(self._sockets)
            self._sockets = None
        for folder in self._base.glob("containers/*/tmp"):  # in no volume, so it goes with its container
            shutil.rmtree(folder)

    def volume(self, name):
        if name == "progress":  # a socket's path has about 100 characters at most
            self._sockets = self._sockets or Path(mkdtemp(dir="/tmp"))
            return self._sockets
        (path := self._base / "volumes" / name).mkdir(parents=True, exist_ok=True)
        return path

    def events(self, container, name):
        lines = [json.loads(line) for line in re.findall(r"^\{.*\}$", self.running[container].output, re.MULTILINE)]
        return [line for line in lines if line["event"] == name]

    def run(self, name, service, command=None, container=None):
        """Start one container of a service, like `docker compose run --no-deps`."""
        root = self._base / "containers" / (container or f"{name}-run")
        for mount in service.get("volumes", ()):
            link = root / mount["target"].lstrip("/")
            source = self.volume(mount["source"]) if mount["type"] == "volume" else mount["source"]
            if mount.get("target") == "/results":
                os.makedirs(source, exist_ok=True)
            if os.path.isdir(source) and not link.exists():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.unlink(missing_ok=True)  # its folder has gone
                link.symlink_to(source)
        mount_points = "|".join(path.name for path in root.iterdir() if path.is_dir())

        def local(text):
            text = re.sub(rf"(?<![\w./])/(?={mount_points})", f"{root}/", text.replace("0.0.0.0", HOST))
            text = re.sub(r"([a-z][\w-]*):7700", lambda found: f"{HOST}:{self.port(found[1])}", text)
            text = re.sub(r"^7799$", lambda _: str(self.port("health")), text)
            return re.sub(r"^77[08]0$", str(self.port(name)), text).replace("=10001", f"={os.getuid()}")

        words = [*(service.get("entrypoint") or ["isles"]), *(command or service["command"])]
        variables = {"ISLES_BROKER__PORT": "7700"} if name.startswith("relay") else {}
        variables = {key: local(value) for key, value in (variables | service.get("environment", {})).items()}
        variables |= {"CONTAINER_ROOT": str(root), "HF_HOME": str(root / "cache"), "HF_HUB_OFFLINE": "1"}
        if self._python_path:
            variables["PYTHONPATH"] = self._python_path
            if words[0] == "python":
                words[2:4] = ["-c", RELEASED_CONTAINER_ENTRY]
            else:
                words[:1] = ["python", "-P", "-c", RELEASED_ENTRY]
        return self._start(*map(local, words), folder=root, **variables)

    def port(self, service):
        if service not in self._ports:
            self._ports[service] = free_ports(3)[0]
        return self._ports[service]
