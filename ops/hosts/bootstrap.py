"""Set up a host: receive files, install isles with uv, and hand the session to the agent.

The launcher sends this file as the program of a Python on the host, so it uses only Python 3.6 and its standard
library. It reads requests as JSON lines, and answers each with progress reports and then a result or an error. All that
it writes is in one private folder, which several runs and, over NFS, several hosts may share:

    bin/, python/, uv-cache/   uv and its downloads
    envs/<digest>/             one environment per installation, until a later session finds that no worker uses it
    files/<launcher>/<path>    the latest copy of each file of a launcher, from which trees are filled
    holders.jsonl              for each of those, the one run whose code may have hard links to it
    trees/<digest>/            exactly the files of an installation, or of built-in workers, which only read them
    runs/<run>/<worker>/       key, checkpoints and logs; the user's code in `tree/`, and its installation in `site/`
"""

import base64
import configparser
import contextlib
import errno
import fcntl
import glob
import hashlib
import itertools
import json
import os
import platform
import re
import select
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path
from typing import Any, Iterator, Sequence
from urllib.parse import unquote, urlsplit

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
ECHO_BYTES = 1 << 14
OWN_COPY_BYTES = 128 << 20
"""A script gets copies of its smallest files up to this total. The rest are hard links that no other run has."""
HELD = " held"
"""Ends the version of such a link in a tree's journal."""
SOURCES_VARIABLE = "${ISLES_SOURCES}"
"""Stands for the URL of the installation's tree in a line of requirements."""
PROJECT_VARIABLE = "${ISLES_PROJECT}"
"""The same for the tree in which the worker runs, and from which its editable packages are imported."""
SITE_VARIABLE = "WORKER_SITE_PACKAGES"
SITE_HOOK = f"import os, site; {SITE_VARIABLE!r} in os.environ and site.addsitedir(os.environ[{SITE_VARIABLE!r}])\n"
"""A `.pth` file with which runs share an environment, and each has its own editable packages."""
STARTUP_FILES = (".bashrc", ".bash_profile", ".profile", ".zshrc")
USEFUL_EXPORT = r"(?im)^\s*export\s+((?:HF|PIP|UV)_\w+|(?:https?|all)_proxy|SSL_CERT_FILE|REQUESTS_CA_BUNDLE)="
SYSTEM_CERTIFICATES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem")
UV_VERSION_MIN = (0, 8)
GPU_DRIVER_FILES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
DRIVER_MIN, CAPABILITY_MIN, ARM_CAPABILITY_MIN = 580, 7.5, 8.0
"""What the CUDA builds of torch need. The V100 and the P100 have a lower compute capability."""
IS_SUPPORTED = "import sys; print(sys.version_info >= (3, 15))"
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
PACKAGE_REMEDY = "Check that the host's index has these packages, and see --torch-source and --host-python."
HOP_REMEDIES = (
    (
        r"invalid peer certificate|UnknownIssuer",
        "The host does not trust its certificate. Set `cert` in pip.conf there.",
    ),
    (r"tunnel error|proxy auth", "The host's proxy does not connect to it. Check `proxy` in pip.conf and HTTPS_PROXY."),
    (r"\b40[13] (Unauthorized|Forbidden)", "It refuses the host's login. Check pip.conf and ~/.netrc there."),
    (r"error sending request|dns error|Request failed after", "Check that the host reaches it, and any proxy."),
)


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
        request = json.loads(self.read(self._buffer.index(b"\n", start) + 1).decode())
        # File names must have the launcher's bytes, whatever the locale is here.
        return json.loads(os.fsdecode(json.dumps(request, ensure_ascii=False).encode("utf-8", "surrogateescape")))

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


def check_gpus(drivers: Sequence[str]) -> None:
    """Refuse GPUs that no published build of torch can use, before gigabytes are downloaded."""
    listing = query("nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader")
    needed = ARM_CAPABILITY_MIN if platform.machine() == "aarch64" else CAPABILITY_MIN
    capability = max(map(float, re.findall(r"(?m)^ *(\d+\.\d+) *$", listing)), default=needed)
    driver = min((int(text) for one in drivers for text in re.findall(r"^ *(\d+)\.", one)), default=DRIVER_MIN)
    if capability < needed:
        raise StepError(
            f"A GPU of compute capability {capability} is too old for torch. Use one with {needed} or more, "
            "or pass --device cpu."
        )
    if driver < DRIVER_MIN:
        raise StepError(
            f"NVIDIA driver {driver} is too old for torch. Update it to {DRIVER_MIN} or newer, or pass --device cpu."
        )


def are_gpus_hidden() -> bool:
    return os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")


def digest(*values: object) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:16]


def size_of(path: Path) -> int:
    """Return a file's size, or -1 if there is none."""
    return path.stat().st_size if path.is_file() else -1


def version_of(path: Path, stamp: str) -> str:
    """Combine the launcher's stamp with the time of the copy, which changes if a script writes to it."""
    return f"{stamp} {path.stat().st_mtime_ns}" if path.is_file() else ""


def set_mode(path: Path, mode: int) -> None:
    with contextlib.suppress(OSError):  # some disks refuse chmod, and no file here holds a key
        path.chmod(mode)


def make_room(target: Path) -> None:
    """Prepare for a file at `target`, where the launcher may have had a folder, or a file in place of a parent."""
    for parent in target.parents if not target.parent.is_dir() else ():
        if parent.is_file():
            parent.unlink()
    if target.is_dir() and not target.is_symlink():
        shutil.rmtree(target)
    target.parent.mkdir(parents=True, exist_ok=True)


def read_journal(path: Path) -> "dict[str, str]":
    """Return the last version that a journal records for each name."""
    versions = {}
    with contextlib.suppress(FileNotFoundError), path.open(encoding="ascii", errors="replace") as journal:
        for line in journal:
            with contextlib.suppress(ValueError):
                name, version = json.loads(line)
                versions[name] = version
    return versions


def append_journal(path: Path, name: str, version: str) -> None:
    with path.open("a", encoding="ascii") as journal:
        journal.write("\n" + json.dumps([name, version]))  # a crash may have left the last line incomplete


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
        versions = read_journal(self._journal)
        self._prune(patterns, set(versions) - {name for name, *_ in files})
        missing = []
        for index, (name, size, stamp, _) in enumerate(files):
            version = version_of(self._root / name, stamp)
            if versions.get(name) not in (stamp, version) or size_of(self._root / name) != size:
                missing.append((index, self._resume_offset(name, stamp)))
            elif versions[name] == stamp:  # isles 0.3.0 recorded no time
                append_journal(self._journal, name, version)
        say(result={"files": missing, "free_bytes": shutil.disk_usage(self._root).free})
        for index, offset in missing:
            name, size, stamp, mode = files[index]
            self._write(self._partial(name, stamp), offset, size, mode, self._root / name)
            append_journal(self._journal, name, version_of(self._root / name, stamp))
        for path in (self._root / "partial").iterdir():
            if time.time() - path.stat().st_mtime > PARTIAL_SECONDS:
                path.unlink()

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
        partial.touch(mode)
        with partial.open("ab") as file:
            file.truncate(offset)
            while offset < size:
                offset += file.write(self._source.read(min(size - offset, SYNC_BYTES - offset % SYNC_BYTES)))
                if offset % SYNC_BYTES == 0 or offset == size > READ_BYTES:
                    file.flush()
                    os.fsync(file.fileno())
        set_mode(partial, mode)
        make_room(target)
        partial.replace(target)


class Tree:
    """A folder with exactly the files that one command names. Files that a script has added to it stay."""

    def __init__(self, root: Path, name: str, *, holder: str = "", is_confined: bool = False) -> None:
        """`holder` names the run if its code may write to the tree. Code that is confined to it gets symbolic links."""
        self._root, self._folder, self._holder, self._is_confined = root, root / name, holder, is_confined
        self._journal = self._folder / "files.jsonl"
        self._holders: "dict[str, str] | None" = None  # noqa: UP037
        self._received: "dict[str, str]" = {}  # noqa: UP037
        self._reported_at = time.monotonic()

    def inherit(self, name: str) -> None:
        """Take what scripts have written below `name`, if the worker ran under isles 0.3.0, which had no trees."""
        if self._journal.exists() or not (self._folder.parent / "spool").exists():
            return
        copies = read_journal(self._root / "files.jsonl")
        paths = (path for path in (self._root / name).rglob("*") if path.is_symlink() or path.is_file())
        outputs = [str(path.relative_to(self._root)) for path in paths]
        outputs = [output for output in outputs if output not in copies and "/__pycache__/" not in output]
        own = self._smallest([(size_of(self._root / output), output) for output in outputs])
        for output in outputs:
            self._place(output, is_own=output in own and not (self._root / output).is_symlink())

    def fill(self, files: "list[list[Any]]", *, is_writable: bool) -> None:
        """Add and update `files`, and remove those that were named earlier."""
        self._folder.mkdir(parents=True, exist_ok=True)
        versions = read_journal(self._journal)
        for name in set(filter(versions.get, versions)) - {name for name, *_ in files}:
            self._remove(self._folder / name)
            append_journal(self._journal, name, "")
        own = self._smallest([(size, name) for name, size, *_ in files]) if is_writable else set()
        for name, _, stamp, _ in files:
            path, known = self._folder / name, versions.get(name, "")
            if self._holder:  # an edit is the script's, except through a link of isles 0.14.0, which runs shared
                is_current = known.startswith(f"{stamp} ") and known.endswith(HELD)
            else:
                is_current = known == version_of(path, stamp)
            if not path.is_file() or not (is_current or known == stamp):
                is_linked = self._place(name, is_own=name in own)
                version = version_of(path, stamp) + (HELD if self._holder else "")
                append_journal(self._journal, name, version if is_linked else stamp)
        self._journal.touch()

    def release(self) -> None:
        """Delete the links that the run has not changed, so that the next run needs no copy. `fill` restores them."""
        held = {name: known for name, known in read_journal(self._journal).items() if known.endswith(HELD)}
        with locked(self._root / "files.lock", "copying files") if held else contextlib.ExitStack():
            for name, known in held.items():
                if known == version_of(self._folder / name, known.partition(" ")[0]) + HELD:
                    (self._folder / name).unlink()

    def _smallest(self, sizes: "list[tuple[int, str]]") -> "set[str]":
        sizes = sorted(sizes)
        totals = itertools.accumulate(max(size, 4096) for size, _ in sizes)
        return {sizes[index][1] for index, total in enumerate(totals) if total <= OWN_COPY_BYTES}

    def _place(self, name: str, *, is_own: bool) -> bool:
        """Link a file and return True, or copy it if `is_own` or the disk has no links."""
        source, target, partial = self._root / name, self._folder / name, self._folder / "partial"
        make_room(target)
        self._report()
        for path in (target, partial):
            with contextlib.suppress(FileNotFoundError):
                path.unlink()
        if not is_own:
            self._take_over(name, partial)
            with contextlib.suppress(OSError):
                target.symlink_to(source) if self._is_confined else os.link(source, target, follow_symlinks=False)
                return True
        self._copy(source, partial)
        partial.replace(target)
        return False

    def _take_over(self, name: str, partial: Path) -> None:
        """Prepare a file for this tree's link. Another holder keeps the file, and a copy takes its place."""
        source = self._root / name
        if self._holders is None:
            self._holders = read_journal(self._root / "holders.jsonl")
        if self._is_confined or source.is_symlink() or self._holders.get(name, "") == self._holder:
            return
        if source.stat().st_nlink > 1:
            self._received = self._received or read_journal(self._root / "files.jsonl")
            self._copy(source, partial)
            time_ns = source.stat().st_mtime_ns
            if name in self._received and not self._received[name].endswith(f" {time_ns}"):
                raise StepError(f"Another run has changed {source} while it was being copied. Start again.")
            os.utime(partial, ns=(time_ns, time_ns))
            partial.replace(source)
        append_journal(self._root / "holders.jsonl", name, self._holder)

    def _copy(self, source: Path, partial: Path) -> None:
        partial.touch(source.stat().st_mode & 0o777)
        with source.open("rb") as reader, partial.open("wb") as writer:
            while writer.write(reader.read(SYNC_BYTES)):
                self._report()
            if writer.tell() > READ_BYTES:
                writer.flush()
                os.fsync(writer.fileno())

    def _remove(self, path: Path) -> None:
        """Delete a file, and the folders that this empties, which Python would import as packages."""
        if path.is_file():
            path.unlink()
        with contextlib.suppress(OSError):
            for folder in path.parents:  # ends at the tree, which holds the journal
                shutil.rmtree(folder / "__pycache__", ignore_errors=True)
                folder.rmdir()

    def _report(self) -> None:
        if time.monotonic() - self._reported_at > REPORT_SECONDS:
            self._reported_at = time.monotonic()
            say(progress="checking files")


class Installer:
    """Builds an environment with uv."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._uv = root / "bin" / "uv"
        self._lines: "list[dict[str, Any]]" = []  # noqa: UP037
        self._variables = {"UV_PYTHON_INSTALL_DIR": str(root / "python"), "UV_CACHE_DIR": str(root / "uv-cache")}
        if os.path.isdir("/etc/ssl/certs"):  # trust the authorities that the host trusts
            self._variables.update(UV_SYSTEM_CERTS="true", UV_NATIVE_TLS="true")
        self._variables.update(os.environ, NO_COLOR="1", UV_NO_WRAP="1")
        self._variables["PATH"] = os.environ.get("PATH", os.defpath) + os.pathsep + os.path.dirname(sys.executable)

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
                self._uv.touch(0o700)
                self._uv.write_bytes(archive.read(member))
            set_mode(self._uv, 0o700)
            path.unlink()
        return bool(query(str(self._uv), "--version"))

    def install(self, folder: Path, plan: Any, tree: Path) -> None:
        """Create an environment in `folder`, preferring the launcher's versions of Python and of all packages."""
        uv, lock, wanted = str(self._uv), folder / "requirements.txt", folder / "requirements.in"
        self._lines, pip = plan["lines"], pip_settings()
        self._follow_pip(pip, folder)
        create = [uv, "venv", "--no-project", "--python-preference=system", "--allow-existing", str(folder), "--python"]
        self._first_of(
            "finding Python",
            [[*create, plan["python"], "--no-python-downloads"], [*create, plan["python"]]],
            f"Install Python {plan['python']} there, since uv could not download one.",
        )
        isles = f"isles[{plan['extras']}] @ {(self._root / plan['wheel']).as_uri()}"
        wanted.write_text("\n".join([isles, *plan["requirements"]]), encoding="utf-8")
        (folder / "isles.in").write_text(isles, encoding="utf-8")
        lock.write_text("\n".join(plan["preferences"]), encoding="utf-8")
        files = self._write_lines(folder, (self._root / plan["sources"]).as_uri())
        editables = self._write_editables(folder / "editable.in", tree)
        # The override also decides against packages that depend on another isles.
        shared = [f"--override={folder / 'isles.in'}", *files[1:], *index_flags(pip)]
        resolve = [*self._compile(folder, lock), str(wanted), *files[:1], *editables, *shared]
        sources = self._torch_sources(folder, plan)
        source = sources[self._first_of("resolving packages", [resolve + flags for flags in sources], PACKAGE_REMEDY)]
        lock.write_bytes(re.sub(rb"(?m)^-e .*$", b"", lock.read_bytes()))
        # The user's lines are given again because they may name indexes and hashes, which the lock file leaves out.
        inputs = [f"--requirement={path}" for path in (str(lock), *files[:1])]
        install = [uv, "pip", "install", "--python", str(folder), "--no-deps", *inputs, *shared, *source]
        self._first_of("installing packages", [install], PACKAGE_REMEDY)
        for packages in folder.glob("lib/python*/site-packages"):
            (packages / "worker.pth").write_text(SITE_HOOK, encoding="ascii")

    def install_editables(self, folder: Path, plan: Any, tree: Path, site: Path) -> None:
        """Install the editable packages in `tree` into `site`. The environment in `folder` has their dependencies."""
        self._lines, pip = plan["lines"], pip_settings()
        self._follow_pip(pip, site)
        [path] = self._write_editables(site / "editable.in", tree)
        options = [line["text"] for line in self._lines if line["text"].startswith("-") and not is_editable(line)]
        sources = (self._root / plan["sources"]).as_uri()  # a build may need the file's indexes
        (site / "options.in").write_bytes(os.fsencode("\n".join(options).replace(SOURCES_VARIABLE, sources)))
        command = [str(self._uv), "pip", "install", "--python", str(folder), "--no-deps", "--target", str(site)]
        command += [f"--requirement={path}", f"--requirement={site / 'options.in'}", *index_flags(pip)]
        self._first_of("installing the project", [command], PACKAGE_REMEDY)

    def install_in_root(self, arguments: Sequence[str]) -> bool:
        """Run `uv pip install` on the terminal, if the root is an environment that has uv. `make` installs this way."""
        pip = pip_settings()
        self._follow_pip(pip, self._root)
        command = [str(self._uv), "pip", "install", "--python", str(self._root), *arguments, *index_flags(pip)]
        return subprocess.call(command, env=self._variables) == 0

    def _write_editables(self, path: Path, tree: Path) -> "list[str]":
        """Write the user's editable requirements. Return the file's path, unless there are none."""
        texts = [line["text"].replace(PROJECT_VARIABLE, tree.as_uri()) for line in self._lines if is_editable(line)]
        path.write_bytes(os.fsencode("\n".join(texts)))
        return [str(path)] if texts else []

    def _write_lines(self, folder: Path, sources: str) -> "list[str]":
        """Write the user's requirements and constraints. Return the first file's path, and a flag for the second."""
        paths = folder / "user.in", folder / "constraints.in"
        for is_constraint, path in enumerate(paths):
            lines = (line for line in self._lines if line["is_constraint"] == is_constraint)
            texts = (line["text"] for line in lines if not is_editable(line))
            path.write_bytes(os.fsencode("\n".join(texts).replace(SOURCES_VARIABLE, sources)))
        return [str(paths[0]), f"--constraint={paths[1]}"] if self._lines else []

    def _follow_pip(self, pip: "dict[str, str]", folder: Path) -> None:
        """Give uv the settings of pip, which it would ignore. As variables, they stay out of the process list."""
        options = "\n".join(line["text"] for line in self._lines)
        trusted = [*pip.get("trusted-host", "").split(), *re.findall(r"(?m)^--trusted-host[ =]+(\S+)", options)]
        extra_indexes = reachable(pip.get("extra-index-url", ""))
        wanted = {
            "UV_DEFAULT_INDEX": "" if "UV_INDEX_URL" in os.environ else pip.get("index-url", ""),
            "UV_EXTRA_INDEX_URL": " ".join(extra_indexes),
            "UV_INDEX_STRATEGY": "unsafe-best-match" if extra_indexes or "--extra-index-url" in options else "",
            "UV_FIND_LINKS": ",".join(reachable(pip.get("find-links", ""))),
            "UV_INSECURE_HOST": " ".join(trusted),
            "UV_HTTP_TIMEOUT": (pip.get("timeout") or pip.get("default-timeout", "")).partition(".")[0],
            "UV_PRERELEASE": "allow" if "--pre" in options.split() else "",
            "SSL_CLIENT_CERT": os.path.expanduser(pip.get("client-cert", "")),
        }
        if re.search(r"(?m)^(-i|--index-url)", options):  # as in pip, the file's index replaces the configured one
            del wanted["UV_DEFAULT_INDEX"]
        self._variables = {**{name: value for name, value in wanted.items() if value}, **self._variables}
        if pip.get("proxy"):
            proxy = pip["proxy"] if "://" in pip["proxy"] else f"http://{pip['proxy']}"
            self._variables.update(dict.fromkeys(("HTTPS_PROXY", "HTTP_PROXY", "https_proxy", "http_proxy"), proxy))
        own = pip.get("cert") or os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE")
        if own:  # uv takes one file, and needs the public authorities for PyTorch's index and for Python
            names = (os.path.expanduser(own), os.environ.get("SSL_CERT_FILE", ""), *SYSTEM_CERTIFICATES)
            bundle = b"\n".join(Path(name).read_bytes() for name in names if os.path.isfile(name))
            (folder / "certificates.pem").write_bytes(bundle)
            self._variables["SSL_CERT_FILE"] = str(folder / "certificates.pem")

    def _compile(self, folder: Path, lock: Path) -> "list[str]":
        """Start a command that resolves requirements into `lock`, preferring the versions that are in it."""
        return [str(self._uv), "pip", "compile", "--quiet", "--python", str(folder), "--output-file", str(lock)]

    def _torch_sources(self, folder: Path, plan: Any) -> "list[list[str]]":
        """List the flags that select a build of torch, best first. uv's own choice needs PyTorch's index."""
        source = plan["torch_source"]
        if not source:
            return [["--torch-backend=auto"], []]
        if "://" not in source:
            links = (self._root / source).as_uri(), self._variables.get("UV_FIND_LINKS")
            self._variables["UV_FIND_LINKS"] = ",".join(filter(None, links))
            return [[]]
        # The given index may lack new releases, so the default index would win unless torch is pinned first.
        wanted, pin = folder / "torch.in", folder / "torch.txt"
        wanted.write_text("torch", encoding="utf-8")
        pin.write_text("\n".join(plan["preferences"]), encoding="utf-8")
        index = ["--index", source]
        resolve = [*self._compile(folder, pin), str(wanted), "--no-deps", *index, "--index-strategy=first-index"]
        self._first_of("resolving torch", [resolve], "Check --torch-source.")
        flags = [*index, "--index-strategy=unsafe-best-match"]
        return [[*flags, "--constraint", str(pin)], flags]  # the user's requirements may ask for another version

    def _first_of(self, activity: str, commands: "list[list[str]]", remedy: str) -> int:
        """Run commands until one succeeds, and return its index."""
        output = ""
        for index, command in enumerate(commands):
            code, output = self.run(activity, command)
            while code and self._drop_extra_index(output):
                code, output = self.run(activity, command)
            if code == 0:
                return index
            if "No space left" in output or "quota exceeded" in output:
                raise StepError(f"The disk of {self._root} became full while {activity}. {DISK_REMEDY}")
        words = " ".join(re.sub(r"(?m)^warning: .*|[^\x00-\x7f]", "", output).split()).rstrip(".")
        cause = self._cause(words) if activity != "finding Python" else ""
        raise StepError(f"uv failed while {activity}: {shortened(words)}. {cause or remedy}")

    def _drop_extra_index(self, output: str) -> bool:
        """Leave out a further index of pip that does not answer, as pip does. Return whether there was one."""
        indexes = self._variables.get("UV_EXTRA_INDEX_URL", "").split()
        failed = re.findall(r"error sending request for url \((\S+)", output)
        kept = [index for index in indexes if server_of(index) not in map(server_of, failed)]
        if kept == indexes or "certificate" in output:
            return False
        del self._variables["UV_EXTRA_INDEX_URL"]
        self._variables.update({"UV_EXTRA_INDEX_URL": " ".join(kept)} if kept else {})
        return True

    def _cause(self, words: str) -> str:
        """Name the server or the user's lines that uv's error is about, with a remedy."""
        urls = re.findall(r"https?://[^\s`)]+", words)
        for pattern, remedy in HOP_REMEDIES:
            if urls and re.search(pattern, words, re.IGNORECASE):
                return f"The request to {server_of(urls[0])} failed. {remedy}"
        origins = []
        for line in self._lines:
            mark = re.escape(line["name"] or re.sub(r"\$\{ISLES_\w+\}", "", line["text"]).split()[-1])
            if re.search(rf"(?<![\w-]){mark}(?![\w-])", words, re.IGNORECASE):
                origins.append(line["origin"])
        return f"Correct {' or '.join(origins[:3])}." if origins else ""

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


def is_editable(line: "dict[str, Any]") -> bool:
    return PROJECT_VARIABLE in line["text"]


def index_flags(pip: "dict[str, str]") -> "list[str]":
    return ["--no-index"] if pip.get("no-index", "").lower() in ("1", "true", "yes", "on") else []


def use_environment(folder: Path) -> None:
    """Mark an environment as used by this process and the agent that it becomes, and delete those that none uses.

    Each host has its own mark, since hosts that share a disk may not see each other's locks.
    """
    name = f"{folder.name}.used-by-{platform.node()}"
    with locked(folder.parent.parent / "marks.lock", "removing environments"), contextlib.suppress(OSError):
        mark = os.open(str(folder.with_name(name)), os.O_RDWR | os.O_CREAT, 0o600)
        os.set_inheritable(mark, True)
        fcntl.flock(mark, fcntl.LOCK_SH)
        for other in folder.parent.glob("*" + glob.escape(name[len(folder.name) :])):
            with contextlib.suppress(BlockingIOError), other.open("a") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                unused = other.with_name(other.name.partition(".")[0])
                if list(folder.parent.glob(f"{unused.name}.used-by-*")) == [other]:
                    say(progress="removing an unused environment")
                    with contextlib.suppress(FileNotFoundError):
                        (unused / "ready").unlink()
                    shutil.rmtree(unused, ignore_errors=True)
                other.unlink()


def shortened(text: str) -> str:
    """Keep the start and the end of a long text, in whole words, so that the launcher recognises credentials."""
    return text if len(text) <= 600 else f"{text[:250].rpartition(' ')[0]} ... {text[-350:].partition(' ')[2]}"


def server_of(url: str) -> str:
    return url.partition("://")[2].partition("/")[0].rpartition("@")[2]


def reachable(places: str) -> "list[str]":
    """Return the URLs of pip's places, without the missing folders, which pip skips and uv does not."""
    urls = [place if "://" in place else Path(place).expanduser().absolute().as_uri() for place in places.split()]
    return [url for url in urls if not url.startswith("file:") or os.path.exists(unquote(urlsplit(url).path))]


def pip_settings() -> "dict[str, str]":
    """Return the settings of `pip install`, from its files and variables. The host need not have pip."""
    folders = (os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":")
    on_mac, chosen = "/Library/Application Support/pip/pip.conf", os.environ.get("PIP_CONFIG_FILE", "")
    names = [*(f"{folder}/pip/pip.conf" for folder in folders), "/etc/pip.conf", on_mac]
    if not os.path.exists(chosen):  # it replaces the user's files
        names += ["~/.pip/pip.conf", f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/pip/pip.conf", f"~{on_mac}"]
    names += [f"{sys.prefix}/pip.conf", chosen]
    sections: "dict[str, dict[str, str]]" = {"global": {}, "install": {}}  # noqa: UP037
    for name in names if chosen != os.devnull else ():
        config = configparser.RawConfigParser(strict=False)
        with contextlib.suppress(configparser.Error, UnicodeError):
            config.read(os.path.expanduser(name), encoding="utf-8-sig")
        for section in filter(config.has_section, sections):
            sections[section].update((key.replace("_", "-"), value) for key, value in config.items(section))
    own = {name[4:].lower().replace("_", "-"): value for name, value in os.environ.items() if name.startswith("PIP_")}
    return {**sections["global"], **sections["install"], **{key: value for key, value in own.items() if value}}


def unset_variables() -> "list[str]":
    """List useful variables that the shell's start-up files export, but not to a command of ssh."""
    names = set()
    for name in STARTUP_FILES:
        with contextlib.suppress(OSError):
            text = Path(os.path.expanduser(f"~/{name}")).read_text(encoding="ascii", errors="replace")
            names.update(re.findall(USEFUL_EXPORT, text))
    return sorted(names - set(os.environ))[:16]


class SetupSession:
    """Performs the launcher's requests, which start with `open` and end with `attach`."""

    def __init__(self) -> None:
        self.root = Path()
        self._input = Input()
        self._gpus = query("nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader").splitlines()
        self._python = ""

    def serve(self) -> None:
        sys.stdout.write(f"\n{GREETING}\n")
        facts = {"python": platform.python_version(), "system": platform.system(), "machine": platform.machine()}
        say(result=dict(facts, gpus=[line.rpartition(",")[0] for line in self._gpus], unset=unset_variables()))
        actions = {"open": self._open, "copy": self._copy, "install": self._install, "probe": self._probe}
        actions["echo"] = self._echo
        request = self._input.request(None)  # the launcher may first download the model
        while request["action"] != "attach":
            say(result=actions[request["action"]](request))
            request = self._input.request(REQUEST_SECONDS)
        os.execv(self._python, [self._python, "-P", "-m", *request["arguments"]])  # noqa: S606

    def _echo(self, request: Any) -> Any:
        """Read and write some bytes, so that the launcher can time the link. They are random, as ssh may compress."""
        left = request["read"]
        while left:
            left -= len(self._input.read(min(left, READ_BYTES)))
        for _ in range(request["write"] // ECHO_BYTES):
            say(progress=base64.b64encode(os.urandom(ECHO_BYTES * 3 // 4)).decode())
        return {}

    def _open(self, request: Any) -> Any:
        self.root = Path(os.path.expanduser(os.path.expandvars(request["folder"] or "~/.cache")), "isles").absolute()
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=str(self.root)) as probe:  # some disks give all files the same owner
            own_user = os.fstat(probe.fileno()).st_uid
        if self.root.stat().st_uid != own_user:
            raise StepError(f"{self.root} belongs to another user. Choose a folder of your own with --host-dir.")
        set_mode(self.root, 0o700)
        for name in ("partial", "envs"):
            (self.root / name).mkdir(exist_ok=True)
        if request["folder"]:
            os.environ.setdefault("HF_HOME", str(self.root / "huggingface"))
        if sys.getfilesystemencoding() != "utf-8":
            os.environ["PYTHONUTF8"] = "1"
        return {"root": os.fsencode(self.root).decode("utf-8", "replace")}

    def _copy(self, request: Any) -> Any:
        with locked(self.root / "files.lock", "copying files"):
            Receiver(self.root, self._input).receive(request["files"], request["patterns"])
            for layout in request.get("trees", ()):
                holder = "/".join(Path(layout["name"]).parts[:2]) if layout["is_writable"] else ""
                tree = Tree(self.root, layout["name"], holder=holder, is_confined=layout["is_confined"])
                if layout["is_writable"]:
                    tree.inherit(layout["launcher"])
                tree.fill([request["files"][index] for index in layout["indices"]], is_writable=layout["is_writable"])
        return {}

    def _install(self, request: Any) -> Any:
        """Install unless an earlier session has. The result is not done if the launcher must first send uv."""
        plan, drivers = request["plan"], sorted({line.rpartition(",")[2] for line in self._gpus})
        if request["wants_gpus"] and drivers and not (plan["torch_source"] or plan["interpreter"] or are_gpus_hidden()):
            check_gpus(drivers)
        folder = self.root / "envs" / digest(plan, platform.machine(), platform.libc_ver(), sys.version, drivers)
        use_environment(folder)
        tree, ready, given = self.root / request["tree"], folder / "ready", os.path.expanduser(plan["interpreter"])
        self._python = (shutil.which(given) or given) if given else str(folder / "bin" / "python")
        if given and query(self._python, "-c", IS_SUPPORTED) != "True":
            raise StepError(f"--host-python {given} is not a Python 3.15 or newer there. Correct it, or leave it out.")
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
                    installer.install(folder, plan, tree)
                else:
                    return {"is_done": False}
                ready.touch()
        os.environ["PATH"] = os.path.dirname(self._python) + os.pathsep + os.environ.get("PATH", os.defpath)
        os.environ.pop("PYTHONHOME", None)
        os.environ["PYTHONPATH"] = str(folder) if given else ""
        return {"is_done": not any(map(is_editable, plan["lines"])) or self._add_editables(folder, tree, request)}

    def _add_editables(self, folder: Path, tree: Path, request: Any) -> bool:
        """Install the worker's editable packages, unless they are. Return False if the launcher must first send uv."""
        site, installer = tree.with_name("site"), Installer(self.root)
        if not (site / folder.name).exists():
            with locked(self.root / "envs.lock", "installing"):
                if not installer.find_uv(request["uv"]):
                    return False
                shutil.rmtree(site, ignore_errors=True)
                site.mkdir(parents=True)
                installer.install_editables(folder, request["plan"], tree, site)
                (site / folder.name).touch()
        os.environ[SITE_VARIABLE] = str(site)
        os.environ["PATH"] = str(site / "bin") + os.pathsep + os.environ["PATH"]
        return True

    def _probe(self, request: Any) -> Any:
        """Count the GPUs that torch can use, and run a kernel on each kind."""
        if request["gpus"]:
            os.environ["CUDA_VISIBLE_DEVICES"] = request["gpus"]
        has_driver = self._gpus or any(map(os.path.exists, GPU_DRIVER_FILES))
        if not request["wants_gpus"] or are_gpus_hidden() or not has_driver:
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
            raise StepError(f"{cause}. Leave the card out, or choose a build for it with --torch-source.")
        return {"num_gpus": count}


def main() -> None:
    session = SetupSession()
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
