"""Hosts as people rent and configure them, through real sshd. The unit tests of `ops/hosts` cover each behaviour."""

import os
import re
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from isles.ops.hosts.errors import HostError
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.logins import log_in
from isles.ops.hosts.messages import Opened
from isles.ops.hosts.ssh import SshRoute
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.soak, pytest.mark.timeout(1200)]

SHARED = "\nif False: import isles; isles.Learner(model, optimizer)"
"""Makes a script that never joins count as shared, so that its output comes home."""


def run_script(site, name, *flags):
    """Run train.py on gpu1, and return what the launcher and the script have printed."""
    flags = ("--tokens=100", "--hosts=gpu1", f"--ssh-config={site.config}", *flags)
    process = site.start("up", name, *flags, "--", "python", "train.py", stderr=subprocess.PIPE, text=True)
    printed = process.communicate(timeout=4 * WAIT_SECONDS)[1]
    return printed + "".join(path.read_text() for path in (site.hidden / name).glob("logs/*.err"))


def connect(site, name):
    return closing(log_in(SshRoute(Host("us", name), str(site.config)), threading.Event()).connection)


def test_a_run_on_a_host_without_python3_sees_no_file_of_an_earlier_one(site, tmp_path):
    host = site.add_on_loopback("gpu1", variables="PATH=/nowhere")
    (host.home / ".bashrc").write_text("exec /bin/sh\nexport HF_HOME=/elsewhere\n")
    (tmp_path / "train.py").write_text("import settings" + SHARED)
    (tmp_path / "settings.py").write_text("print('old settings')")
    printed = run_script(site, "first", f"--host-python={sys.executable}", "--copy=settings.py")
    assert "old settings" in printed
    assert "does not get HF_HOME" in printed
    assert "No module named 'settings'" in run_script(site, "second", f"--host-python={sys.executable}")


def test_masters_are_never_created_and_serve_where_a_login_is_refused(site, tmp_path_factory):
    sockets = tmp_path_factory.mktemp("m")
    gate, _ = (site.add_on_loopback(name) for name in ("gate", "gpu1"))
    settings = site.folder / "gate.conf"
    settings.write_text(settings.read_text().replace("AllowTcpForwarding no\n", ""))
    gate.wipe()
    shared = f"Host gpu1\n ProxyJump gate\nHost *\n ControlMaster auto\n ControlPath {sockets}/%n\n ControlPersist 60\n"
    site.config.write_text(site.config.read_text() + shared)
    with connect(site, "gpu1"):
        assert list(sockets.iterdir()) == []

    ssh = ["ssh", "-F", site.config]
    subprocess.run([*ssh, "gpu1", "true"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
    try:
        (site.folder / "user-key.pub").write_text("")
        with connect(site, "gpu1") as connection:
            connection.request("open", folder="")
            assert connection.reply(Opened).root.endswith("gpu1/.cache/isles")
        subprocess.run([*ssh, "gpu1", "true"], timeout=WAIT_SECONDS, check=True)
    finally:
        for name in ("gpu1", "gate"):
            subprocess.run([*ssh, "-O", "exit", name], check=False)


def test_the_reason_of_a_forced_command_is_quoted(site):
    site.add_on_loopback("gpu1")
    keys = site.folder / "user-key.pub"
    keys.write_text(f'command="echo Log in as ubuntu; exit 142" {keys.read_text()}')
    with pytest.raises(HostError, match=r"exit code 142: .*Log in as ubuntu\."):
        connect(site, "gpu1")


def test_frozen_requirements_are_installed_and_a_wrong_line_is_named(site, tmp_path):
    """Needs a package index. TORCH_SOURCE or pip's PIP_FIND_LINKS can name a folder with a CPU build of torch."""
    host = site.add_on_loopback("gpu1")
    (host.home / ".pip").mkdir()
    dead_index = f"https://127.0.0.1:{site.add_unreachable('off')}/index"
    (host.home / ".pip/pip.conf").write_text(f"[install]\nextra-index-url: {dead_index}\n")
    source = os.environ.get("TORCH_SOURCE") or os.environ.get("PIP_FIND_LINKS", "")
    flags = (f"--torch-source={source}", "--requirements=all.txt")
    (tmp_path / "my lab").mkdir()
    for name, text in {
        "train.py": "import six, lab; print(six.__version__, lab.NAME)" + SHARED,
        "my lab/setup.py": "import setuptools; setuptools.setup(name='lab', install_requires=['isles==0.1'])",
        "my lab/lab.py": "NAME = 'local package'",
        "all.txt": "isles @ file:///gone/isles-0.1.0-py3-none-any.whl\n-r base.txt\n-e './my lab'",
        "base.txt": "# pins\nsix==99",
    }.items():
        (tmp_path / name).write_text(text)
    assert "Correct base.txt, line 2." in " ".join(run_script(site, "first", *flags).split())
    (tmp_path / "base.txt").write_text("six==1.16.0")
    assert "1.16.0 local package" in run_script(site, "second", *flags)

    [ready] = host.home.glob(".cache/isles/envs/*/ready")
    before = ready.stat().st_mtime_ns
    (tmp_path / "my lab/lab.py").write_text("NAME = 'edited, in ' + __file__")
    (tmp_path / "my lab/data").symlink_to("/no/such/folder")
    printed = run_script(site, "third", *flags)
    assert re.search(r"edited, in \S+/remote-gpu1/tree/.*/my lab/lab\.py", printed)
    assert "my lab/data leads to /no/such/folder" in printed
    assert (ready.stat().st_mtime_ns, len(list(host.home.glob(".cache/isles/envs/*/")))) == (before, 1)
