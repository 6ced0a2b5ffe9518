"""Set up a host: receive files, install isles with uv, and hand the session to the agent.

The launcher sends this file as the program of the host's `python3`, so it uses only Python 3.6 and its standard
library. It reads requests as JSON lines, and answers each with progress reports and then a result or an error. All that
it writes is in one private folder, which several runs and, over NFS, several hosts may share:

    bin/, python/, uv-cache/   uv and its downloads            envs/<digest>/         one environment per installation
    files/<launcher>/<path>    copies of the launcher's files  runs/<run>/<worker>/   key, checkpoints and logs
"""

import configparser
import contextlib
import errno
import fcntl
import glob
import hashlib
import json
import os
import platform
import re
import select
import shutil
import subprocess
import sys
import time
import zipfile
from pathlib import Path
from typing import Any, Iterator, Sequence  # noqa: UP035

GREETING = "isles bootstrap 1"
SILENCE_SECONDS = 90.0
"""sshd may not notice a dead link for hours. Exiting releases the locks for the launcher's next session."""
REQUEST_SECONDS = 900.0
"""The same between requests, when no lock is held and the launcher may be listing files or downloading uv."""
REPORT_SECONDS = 1.0
COMMAND_SECONDS = 3600.0
"""Limit of one installation step."""
QUERY_SECONDS = 30.0
SYNC_BYTES = 16 << 20
"""A partial file is synced at multiples of this size, and resumes at one, so a power cut cannot corrupt it."""
PARTIAL_SECONDS = 7 * 86_400.0
"""Age at which a partial file is deleted. Its source has probably changed."""
READ_BYTES = 1 << 20
UV_VERSION_MIN = (0, 8)
GPU_DRIVER_FILES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
LEGACY_BACKEND = "cu126"
LEGACY_DRIVER_MIN = 525
LEGACY_CAPABILITY_MAX = 9.0
CAPABILITY_MIN = 7.5
"""Newer builds of torch have no kernels for cards below this compute capability, such as the V100 and the P100."""
PROBE = """
import torch
count = torch.cuda.device_count() * torch.cuda.is_available()
print("gpus:", count, flush=True)
for index in {torch.cuda.get_device_capability(index): index for index in range(count)}.values():
    try:
        torch.ones(1, device=torch.device("cuda", index)).item()
    except RuntimeError as error:  # a full or busy GPU is the worker's to report
        if "no kernel image" in str(error) or "invalid device function" in str(error):
            print("no kernels: torch", torch.__version__, "has no kernels for the", torch.cuda.get_device_name(index))
"""
NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
DISK_REMEDY = "Free space there, or choose another disk with --host-dir."
INDEX_REMEDY = "Check that the host reaches a package index, and see --torch-source and --host-python."


class StepError(Exception):
    """A step failed. The message includes the remedy."""


def say(**message: Any) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


class Input:
    """Standard input with a timeout. It exits the program at the end of the input."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def request(self, seconds: "float | None") -> Any:
        start = 0
        while self._buffer.find(b"\n", start) < 0:
            start = len(self._buffer)
            self._fill(seconds)
        return json.loads(self.read(self._buffer.index(b"\n", start) + 1).decode())

    def read(self, count: int) -> bytearray:
        """Return 1 to `count` bytes."""
        if not self._buffer:
            self._fill(SILENCE_SECONDS)
        data = self._buffer[:count]
        del self._buffer[:count]
        return data

    def _fill(self, seconds: "float | None") -> None:
        data = os.read(0, READ_BYTES) if select.select([0], [], [], seconds)[0] else b""
        if not data:
            sys.exit(0)
        self._buffer += data


def query(*command: str) -> str:
    """Return the output of a quick command, or an empty string if it fails."""
    try:
        output = subprocess.check_output(
            command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=QUERY_SECONDS
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return output.decode(errors="replace").strip()


def torch_backend(drivers: Sequence[str]) -> str:
    """Choose uv's `--torch-backend`. Its `auto` goes by the driver alone, which may be new although the card is old."""
    listing = query("nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader")
    capabilities = [float(text) for text in re.findall(r"^ *(\d+\.\d+) *$", listing, re.MULTILINE)]
    releases = [int(text) for driver in drivers for text in re.findall(r"^ *(\d+)\.", driver)]
    if not capabilities or not releases or min(releases) < LEGACY_DRIVER_MIN:
        return "auto"
    is_legacy = min(capabilities) < CAPABILITY_MIN and max(capabilities) <= LEGACY_CAPABILITY_MAX
    return LEGACY_BACKEND if is_legacy else "auto"


def digest(*values: object) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:16]


def size_of(path: Path) -> int:
    """Return a file's size, or -1 if there is none."""
    return path.stat().st_size if path.is_file() else -1


@contextlib.contextmanager
def locked(path: Path, activity: str) -> Iterator[None]:
    with path.open("a") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                say(progress=f"waiting for another session that is {activity}")
                time.sleep(REPORT_SECONDS)
            except OSError as error:
                if error.errno not in NO_LOCKS:
                    raise
                break
        yield


class Receiver:
    """Keeps copies of the launcher's files. A journal records the version of each, as a stamp from the launcher."""

    def __init__(self, root: Path, source: Input) -> None:
        self._root, self._source = root, source
        self._journal = root / "files.jsonl"

    def receive(self, files: "list[list[Any]]", patterns: "list[str]") -> None:
        """Ask for the missing ones of `files`, each a name, size, stamp and mode, and then read their bytes.

        Earlier copies that match `patterns` but are no longer among `files` are deleted.
        """
        stamps = self._read_journal()
        self._prune(patterns, set(stamps) - {name for name, *_ in files})
        missing = [
            (index, self._resume_offset(name, stamp))
            for index, (name, size, stamp, _) in enumerate(files)
            if stamps.get(name) != stamp or size_of(self._root / name) != size
        ]
        needed, free = sum(files[index][1] - offset for index, offset in missing), shutil.disk_usage(self._root).free
        if needed > free:
            sizes = f"{free / 1e9:.3g} GB free, but the files need {needed / 1e9:.3g} GB"
            raise StepError(f"The disk of {self._root} has {sizes}. {DISK_REMEDY}")
        say(result={"files": missing})
        with self._journal.open("a", encoding="ascii") as journal:
            journal.write("\n" if missing else "")  # ends a line that a crash left incomplete
            for index, offset in missing:
                name, size, stamp, mode = files[index]
                self._write(self._partial(name, stamp), offset, size, mode, self._root / name)
                print(json.dumps([name, stamp]), file=journal, flush=True)
        for path in (self._root / "partial").iterdir():
            if time.time() - path.stat().st_mtime > PARTIAL_SECONDS:
                path.unlink()

    def _read_journal(self) -> "dict[str, str]":
        stamps = {}
        with contextlib.suppress(FileNotFoundError), self._journal.open(encoding="ascii", errors="replace") as journal:
            for line in journal:
                with contextlib.suppress(ValueError):
                    name, stamp = json.loads(line)
                    stamps[name] = stamp
        return stamps

    def _prune(self, patterns: "list[str]", unwanted: "set[str]") -> None:
        for pattern in patterns if unwanted else []:
            for match in map(Path, glob.glob(os.path.join(glob.escape(str(self._root)), pattern), recursive=True)):
                for path in [match, *match.rglob("*")] if match.is_dir() else [match]:
                    if str(path.relative_to(self._root)) in unwanted and path.is_file():
                        path.unlink()

    def _partial(self, name: str, stamp: str) -> Path:
        return self._root / "partial" / digest(name, stamp)

    def _resume_offset(self, name: str, stamp: str) -> int:
        return max(0, size_of(self._partial(name, stamp)) - 1) // SYNC_BYTES * SYNC_BYTES

    def _write(self, partial: Path, offset: int, size: int, mode: int, target: Path) -> None:
        with partial.open("ab") as file:
            file.truncate(offset)
            while offset < size:
                offset += file.write(self._source.read(min(size - offset, SYNC_BYTES - offset % SYNC_BYTES)))
                if offset % SYNC_BYTES == 0 or offset == size > READ_BYTES:
                    file.flush()
                    os.fsync(file.fileno())
        partial.chmod(mode)
        for parent in target.parents if not target.parent.is_dir() else ():
            if parent.is_file():  # on the launcher, a folder has replaced this file
                parent.unlink()
        if target.is_dir():
            shutil.rmtree(target)
        target.parent.mkdir(parents=True, exist_ok=True)
        partial.replace(target)


class Installer:
    """Builds an environment with uv."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._uv = root / "bin" / "uv"
        self._variables = {"UV_PYTHON_INSTALL_DIR": str(root / "python"), "UV_CACHE_DIR": str(root / "uv-cache")}
        if os.path.isdir("/etc/ssl/certs"):  # trust the authorities that the host trusts
            self._variables.update(UV_SYSTEM_CERTS="true", UV_NATIVE_TLS="true")
        if pip_index() and "UV_INDEX_URL" not in os.environ:
            self._variables["UV_DEFAULT_INDEX"] = pip_index()
        self._variables.update(os.environ, NO_COLOR="1")

    def find_uv(self, wheel: str) -> bool:
        """Find uv, or unpack it from `wheel` or from one that pip downloads. Return whether there is one now."""
        for candidate in (str(self._uv), shutil.which("uv") or "uv"):
            if tuple(map(int, re.findall(r"\d+", query(candidate, "--version"))[:2])) >= UV_VERSION_MIN:
                self._uv = Path(candidate)
                return True
        folder = self._uv.parent
        folder.mkdir(parents=True, exist_ok=True)
        if not wheel:
            download = [sys.executable, "-m", "pip", "download", "--no-deps", "--only-binary=:all:", "--retries=1"]
            self.run("fetching uv", [*download, "--dest", str(folder), "uv>={}.{}".format(*UV_VERSION_MIN)])
        for path in [self._root / wheel] if wheel else sorted(folder.glob("uv-*.whl")):
            with zipfile.ZipFile(path) as archive:
                [member] = [name for name in archive.namelist() if name.endswith("/scripts/uv")]
                self._uv.write_bytes(archive.read(member))
            self._uv.chmod(0o700)
            path.unlink()
        return bool(query(str(self._uv), "--version"))

    def install(self, folder: Path, plan: Any, backend: str) -> None:
        """Create an environment in `folder`, preferring the launcher's versions of Python and of all packages."""
        uv, lock, wanted = str(self._uv), folder / "requirements.txt", folder / "requirements.in"
        create = [uv, "venv", "--no-project", "--python-preference=system", "--allow-existing", str(folder), "--python"]
        self._first_of(
            "finding Python",
            [[*create, one, "--no-python-downloads"] for one in (plan["python"], ">=3.11")]
            + [[*create, plan["python"]]],
            "Install Python 3.11 or newer there.",
        )
        wheel = (self._root / plan["wheel"]).as_uri()
        wanted.write_text("\n".join([f"isles[{plan['extras']}] @ {wheel}", *plan["requirements"]]), encoding="utf-8")
        lock.write_text("\n".join(plan["preferences"]), encoding="utf-8")
        files = [str(self._root / name) for name in plan["requirement_files"]]
        resolve = [*self._compile(folder, lock), str(wanted), *files]
        sources = self._torch_sources(folder, plan, backend)
        source = sources[self._first_of("resolving packages", [resolve + flags for flags in sources], INDEX_REMEDY)]
        # The user's files are given again because they may name package indexes, which the lock file leaves out.
        inputs = [f"--requirement={path}" for path in (str(lock), *files)]
        install = [uv, "pip", "install", "--python", str(folder), "--no-deps", *inputs, *source]
        self._first_of("installing packages", [install], INDEX_REMEDY)

    def _compile(self, folder: Path, lock: Path) -> "list[str]":
        """Start a command that resolves requirements into `lock`, preferring the versions that are in it."""
        return [str(self._uv), "pip", "compile", "--quiet", "--python", str(folder), "--output-file", str(lock)]

    def _torch_sources(self, folder: Path, plan: Any, backend: str) -> "list[list[str]]":
        """List the flags that select a build of torch, best first. uv's own choice needs PyTorch's index."""
        source = plan["torch_source"]
        if "://" not in source:
            return [["--find-links", str(self._root / source)]] if source else [[f"--torch-backend={backend}"], []]
        # An index for an old driver lacks new releases, so the default index would win unless torch is pinned first.
        wanted, pin = folder / "torch.in", folder / "torch.txt"
        wanted.write_text("torch", encoding="utf-8")
        pin.write_text("\n".join(plan["preferences"]), encoding="utf-8")
        index = ["--index", source]
        resolve = [*self._compile(folder, pin), str(wanted), "--no-deps", *index, "--index-strategy=first-index"]
        self._first_of("resolving torch", [resolve], INDEX_REMEDY)
        flags = [*index, "--index-strategy=unsafe-best-match"]
        return [[*flags, "--constraint", str(pin)], flags]  # the user's requirements may ask for another version

    def _first_of(self, activity: str, commands: "list[list[str]]", remedy: str) -> int:
        """Run commands until one succeeds, and return its index."""
        output = ""
        for index, command in enumerate(commands):
            code, output = self.run(activity, command)
            if code == 0:
                return index
            if "No space left" in output or "quota exceeded" in output:
                raise StepError(f"The disk of {self._root} became full while {activity}. {DISK_REMEDY}")
        raise StepError(f"uv failed while {activity}: {' '.join(output.split())[-600:].rstrip('.')}. {remedy}")

    def run(self, activity: str, command: Sequence[str]) -> "tuple[int, str]":
        """Run a command, reporting its last line as progress. Return its exit code and the end of its output."""
        output, deadline = b"", time.monotonic() + COMMAND_SECONDS
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=self._variables
        ) as process:
            assert process.stdout is not None
            try:
                while time.monotonic() < deadline:
                    last = output.decode(errors="replace").strip().rpartition("\n")[2].strip()
                    say(progress=f"{activity}: {last[:200]}" if last else activity)
                    if select.select([process.stdout], [], [], REPORT_SECONDS)[0]:
                        data = os.read(process.stdout.fileno(), READ_BYTES)
                        if not data:
                            return process.wait(QUERY_SECONDS), output.decode(errors="replace")
                        output = (output + data)[-8192:]
            finally:
                process.kill()
        return 1, f"no result after {COMMAND_SECONDS:g} s"


def pip_index() -> str:
    """Return the package index that pip is configured to use, which uv would ignore."""
    config = configparser.RawConfigParser()
    names = ("/etc/xdg/pip/pip.conf", "/etc/pip.conf", "~/.pip/pip.conf", "~/.config/pip/pip.conf")
    with contextlib.suppress(configparser.Error, UnicodeError):
        config.read(map(os.path.expanduser, names), encoding="utf-8")
    found = (config.get(one, key, fallback="") for one in ("install", "global") for key in ("index-url", "index_url"))
    return os.environ.get("PIP_INDEX_URL") or next(filter(None, found), "")


class Session:
    """Performs the launcher's requests, which start with `open` and end with `attach`."""

    def __init__(self) -> None:
        self.root = Path()
        self._input = Input()
        self._gpus = query("nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader").splitlines()
        self._python = ""

    def serve(self) -> None:
        sys.stdout.write(f"\n{GREETING}\n")
        facts = {"python": platform.python_version(), "system": platform.system(), "machine": platform.machine()}
        say(result=dict(facts, gpus=[line.rpartition(",")[0] for line in self._gpus]))
        actions = {"open": self._open, "copy": self._copy, "install": self._install, "probe": self._probe}
        request = self._input.request(None)  # the launcher may first download the model
        while request["action"] != "attach":
            say(result=actions[request["action"]](request))
            request = self._input.request(REQUEST_SECONDS)
        os.execv(self._python, [self._python, "-P", "-m", *request["arguments"]])  # noqa: S606

    def _open(self, request: Any) -> Any:
        self.root = Path(os.path.expanduser(os.path.expandvars(request["folder"] or "~/.cache")), "isles").absolute()
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self.root.stat().st_uid != os.geteuid():
            raise StepError(f"{self.root} belongs to another user. Choose a folder of your own with --host-dir.")
        self.root.chmod(0o700)
        for name in ("partial", "envs"):
            (self.root / name).mkdir(exist_ok=True)
        if request["folder"]:
            os.environ.setdefault("HF_HOME", str(self.root / "huggingface"))
        return {"root": str(self.root)}

    def _copy(self, request: Any) -> Any:
        with locked(self.root / "files.lock", "copying files"):
            Receiver(self.root, self._input).receive(request["files"], request["patterns"])
        return {}

    def _install(self, request: Any) -> Any:
        """Install unless an earlier session has. The result is not done if the launcher must first send uv."""
        plan, drivers = request["plan"], sorted({line.rpartition(",")[2] for line in self._gpus})
        backend = torch_backend(drivers)
        folder = (
            self.root / "envs" / digest(plan, platform.machine(), platform.libc_ver(), sys.version, drivers, backend)
        )
        ready, given = folder / "ready", os.path.expanduser(plan["interpreter"])
        self._python = (shutil.which(given) or given) if given else str(folder / "bin" / "python")
        if given and not query(self._python, "-P", "-V"):
            raise StepError(f"--host-python {given} is not a Python 3.11 or newer there. Correct it, or leave it out.")
        directory = self.root / request["directory"]
        directory.mkdir(parents=True, exist_ok=True)
        os.chdir(directory)

        def is_ready() -> bool:
            return ready.exists() and os.path.exists(self._python)

        with contextlib.ExitStack() if is_ready() else locked(self.root / "envs.lock", "installing"):
            if not is_ready():
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir()
                installer = Installer(self.root)
                if given:
                    with zipfile.ZipFile(self.root / plan["wheel"]) as archive:
                        archive.extractall(folder)
                elif installer.find_uv(request["uv"]):
                    installer.install(folder, plan, backend)
                else:
                    return {"is_done": False}
                ready.touch()
        os.environ["PATH"] = os.path.dirname(self._python) + os.pathsep + os.environ.get("PATH", os.defpath)
        os.environ.pop("PYTHONHOME", None)
        os.environ["PYTHONPATH"] = str(folder) if given else ""
        return {}

    def _probe(self, request: Any) -> Any:
        """Count the GPUs that torch can use, and run a kernel on each kind."""
        if request["gpus"]:
            os.environ["CUDA_VISIBLE_DEVICES"] = request["gpus"]
        is_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
        if not request["wants_gpus"] or is_hidden or not (self._gpus or any(map(os.path.exists, GPU_DRIVER_FILES))):
            return {"num_gpus": 0}
        _, output = Installer(self.root).run("checking the GPUs", [self._python, "-P", "-c", PROBE])
        count = int((re.findall(r"^gpus: (\d+)$", output, re.MULTILINE) or [0])[0])
        if self._gpus and not count:
            reason = " ".join(re.sub(r"gpus: 0", "", output).split())[-300:]
            raise StepError(
                f"torch cannot use the GPUs ({self._gpus[0]}){': ' if reason else ''}{reason}. Check the GPU indices, "
                "choose a build for this driver with --torch-source, or pass --device cpu."
            )
        for cause in re.findall(r"^no kernels: (.*)$", output, re.MULTILINE):
            raise StepError(
                f"{cause}. Choose a build for this card with --torch-source, such as CUDA 12.6 for a V100 or P100, or "
                "leave the card out."
            )
        return {"num_gpus": count}


def main() -> None:
    session = Session()
    try:
        session.serve()
    except StepError as error:
        say(error=str(error))
    except BrokenPipeError:
        sys.exit(1)
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        remedy = DISK_REMEDY if is_full else "Check its permissions, or choose another folder with --host-dir."
        say(error=f"Cannot use {error.filename or session.root} ({error.strerror}). {remedy}")


if __name__ == "__main__":
    main()
