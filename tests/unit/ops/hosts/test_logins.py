"""Logins through a stand-in for ssh."""

import os
import sys
import threading
from contextlib import closing

import pytest

from isles.ops.hosts import bootstrap
from isles.ops.hosts.errors import HostError, LoginError, explain_exit
from isles.ops.hosts.logins import Logins
from isles.ops.hosts.ssh import SshConnection, SshRoute

RUN = 'for last; do :; done; exec /bin/sh -c "$last"'


def test_the_given_python_needs_no_other(fake_host):
    (fake_host.home / "my conda").symlink_to(sys.executable)
    fake_host.add_ssh(f"export HOME={fake_host.home} PATH=/nowhere; {RUN}")
    assert fake_host.log_in("~/my conda").facts.python == sys.version.split()[0]


def test_a_shell_that_a_startup_file_has_started_runs_the_command(fake_host):
    fake_host.add_ssh("exec /bin/sh")
    assert fake_host.log_in().facts.system


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_control_master_serves_only_if_a_new_login_fails(fake_host, tmp_path, is_refused):
    own = "echo 'Permission denied (keyboard-interactive).' >&2; exit 255" if is_refused else ":"
    script = f'case "$*" in -[GO]*) exit;; *ControlPath=none*) {own};; *) touch {tmp_path}/shared;; esac; {RUN}'
    fake_host.add_program("ssh", script)
    fake_host.log_in()
    assert (tmp_path / "shared").exists() == is_refused


def test_a_jump_host_gets_the_same_options(fake_host, tmp_path):
    save = f'for word; do case "$word" in */isles-ssh-*) cp "$word" {tmp_path}/config;; esac; done'
    fake_host.add_program("ssh", f'case "$1" in -G) printf "user me\\nproxyjump gate\\n"; exit;; esac; {save}; {RUN}')
    fake_host.log_in()
    lines = (tmp_path / "config").read_text().splitlines()
    assert {"ControlMaster=no", "ControlPath=none"} <= set(lines[: lines.index("Include ~/.ssh/config")])


def test_a_refusal_on_standard_output_is_quoted_before_the_advice(fake_host):
    fake_host.add_ssh(r"printf '\033[1mLog in as ubuntu.\n\ntoken=abc at https://me:pw@gate/x\a'; exit 142")
    with pytest.raises(HostError) as caught:
        fake_host.log_in()
    assert r"code 142: Log in as ubuntu. token=*** at https://***@gate/x\x07. Check" in str(caught.value)


def test_a_silent_host_is_quoted_too(fake_host):
    fake_host.add_ssh("echo 'Approve this login'; cat >/dev/null")
    with closing(SshConnection(SshRoute(fake_host.host), threading.Event())) as connection:
        connection.received += connection._read_line(float("inf"), 100) + b"\n"
        with pytest.raises(HostError, match=r"^Approve this login\. The host does not answer"):
            connection.log_in(0.1)


def test_the_cause_before_the_last_line_of_ssh_is_quoted():
    errors = 'Load key "id": bad permissions\r\nme@gpu1: Permission denied (publickey).\r\n'
    error = explain_exit(255, errors, "", ["gpu1"])
    assert isinstance(error, LoginError)
    assert str(error).startswith('Load key "id": bad permissions. me@gpu1: Permission denied (publickey). Check')


def test_variables_of_interactive_shells_get_a_hint(fake_host, capsys, monkeypatch):
    for name in ("HF_HUB_CACHE", "all_proxy", "HF_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_SET", "1")
    names = ("HF_HUB_CACHE", "all_proxy", "HF_TOKEN", "HF_SET", "EDITOR")
    (fake_host.home / ".bashrc").write_text("".join(f"export {name}=secret\n" for name in names))
    with closing(Logins()) as logins:
        logins.try_all({"us-gpu1": fake_host.host}, "", forwarded=["HF_TOKEN"])
    assert "hint: isles does not get HF_HUB_CACHE, all_proxy on us-gpu1," in capsys.readouterr().err


def test_a_folder_keeps_its_name_in_an_ascii_locale(fake_host):
    fake_host.add_program("python", f'LC_ALL=C exec "{sys.executable}" -X utf8=0 -I "{bootstrap.__file__}"')
    fake_host.add_ssh(f"read -r command; exec {fake_host.programs}/python")
    fake_host.open(str(fake_host.home / "données"))
    assert os.listdir(os.fsencode(fake_host.home)) == ["données".encode()]
