"""The host's side of the set-up, driven by the launcher's side. uv and nvidia-smi are stand-ins."""

import ast
import json
import os
import shlex
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest

from isles.ops.hosts import bootstrap
from isles.ops.hosts.errors import HostError, SetupError
from isles.ops.hosts.messages import Environment, Missing, SetupDone
from isles.ops.hosts.provision import HostPlan, Installation, Provisioner, find_missing, send_files
from isles.ops.hosts.requirements import Line
from isles.ops.hosts.uploads import FileUpload, find_uploads, remote_name
from support.wait import until

UV = """
case "$*" in --version) echo uv 0.9.0; exit;; esac
echo "$* index $UV_DEFAULT_INDEX" >>"$HOME/calls"; env >"$HOME/variables"
case "$*" in {failing}) echo "error: {error}"; exit 2;; venv*) mkdir "$5/bin"; ln -s "{python}" "$5/bin/python";; esac
"""


def copy_files(connection, uploads, patterns, on_progress):
    send_files(connection, find_missing(connection, uploads, patterns, on_progress), on_progress)


def install(host, failing="never", error="no luck", tree="runs/a/tree", wants_gpus=True, **changes):
    host.add_program("uv", UV.format(failing=failing, error=error, python=sys.executable))
    connection, plan = host.open(), Installation("wheels/isles.whl", "hf", "3.15", ["peft==1.0"], **changes)
    connection.request("install", plan=asdict(plan), tree=tree, directory="files", uv="", wants_gpus=wants_gpus)
    assert connection.reply(SetupDone).is_done
    return connection


def calls(host):
    return (host.home / "calls").read_text().splitlines()


def test_the_program_needs_only_python_3_6_and_its_standard_library():
    tree = ast.parse(Path(bootstrap.__file__).read_text(), feature_version=(3, 6))
    imported = {node.module.partition(".")[0] for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    imported |= {alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names}
    assert imported <= sys.stdlib_module_names - {"__future__", "dataclasses", "ensurepip", "venv", "tomllib"}


def test_ssh_forwards_nothing_and_takes_the_host_as_no_option(fake_host, tmp_path):
    fake_host.log_in()
    options, _, rest = (tmp_path / "arguments").read_text().partition(" -- ")
    assert {"ForwardAgent=no", "ForwardX11=no", "ClearAllForwardings=yes", "BatchMode=yes"} <= set(options.split())
    assert {"ControlMaster=no", "ControlPath=none", "LogLevel=INFO"} <= set(options.split())
    assert rest.startswith("gpu1 /bin/sh -c ")


def test_files_are_copied_once_and_follow_changes_and_deletions(fake_host, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    for name in ("same", "changed", "deleted", "now-a-folder"):
        (data / name).write_text(name)
    (data / "empty").touch(mode=0o755)
    connection, copy = fake_host.open(), fake_host.root / remote_name(str(data))
    copy_files(connection, find_uploads([str(data)]), [remote_name(str(data))], lambda _: None)
    before = (copy / "same").stat()
    (copy / "result").write_text("written by a script")
    (data / "changed").write_text("CHANGED!")
    for name in ("deleted", "now-a-folder"):
        (data / name).unlink()
    (data / "now-a-folder").mkdir()
    (data / "now-a-folder/inner").write_text("inner")
    copy_files(connection, find_uploads([str(data)]), [remote_name(str(data))], lambda _: None)
    found = {path.name: path.read_text() for path in copy.rglob("*") if path.is_file()}
    assert found == {
        "same": "same",
        "changed": "CHANGED!",
        "empty": "",
        "inner": "inner",
        "result": "written by a script",
    }
    assert (copy / "same").stat().st_ino == before.st_ino
    assert ((copy / "empty").stat().st_mode & 0o777, fake_host.root.stat().st_mode & 0o777) == (0o700, 0o700)


def test_an_interrupted_copy_resumes_in_the_next_session(fake_host):
    content = b"a" * bootstrap.SYNC_BYTES + b"b" * 3_000_000
    upload, first = FileUpload.of_wheel("big", content), fake_host.open()
    first.request("copy", files=[[upload.name, upload.size, upload.stamp, upload.mode]], patterns=[])
    assert first.reply(Missing).files == [(0, 0)]
    first.write(content[: bootstrap.SYNC_BYTES] + b"x" * 2_000_000)  # the tail stands for unsynced garbage
    first.close()
    progress = []
    copy_files(fake_host.open(), [upload], [], progress.append)
    assert progress[-1].startswith("copying 3 MB: ")
    assert (fake_host.root / upload.name).read_bytes() == content


def test_a_full_disk_is_reported_before_copying(fake_host):
    with pytest.raises(SetupError, match=r"but the files need 1000 TB. Free space there, or .* --host-dir"):
        copy_files(fake_host.open(), [FileUpload("huge", 10**15, "1", 0o600, b"")], [], lambda _: None)


def test_a_folder_that_cannot_be_made_is_reported(fake_host):
    (fake_host.home / "file").touch()
    with pytest.raises(SetupError, match=r"Cannot use .*/file/isles \(Not a directory\).*--host-dir"):
        fake_host.open("~/file")


def test_isles_is_installed_from_its_wheel_once_with_the_index_of_pip(fake_host, monkeypatch):
    for name in ("PIP_INDEX_URL", "UV_INDEX_URL", "UV_DEFAULT_INDEX"):
        monkeypatch.delenv(name, raising=False)
    (fake_host.home / ".config/pip").mkdir(parents=True)
    (fake_host.home / ".config/pip/pip.conf").write_text("[global]\nindex-url: file:///mirror\n")
    install(fake_host)
    install(fake_host)
    [wanted] = fake_host.root.glob("envs/*/requirements.in")
    assert wanted.read_text() == f"isles[hf] @ file://{fake_host.root}/wheels/isles.whl"
    assert wanted.with_suffix(".txt").read_text() == "peft==1.0"
    assert len(calls(fake_host)) == 3
    assert calls(fake_host)[-1].endswith("--torch-backend=auto index file:///mirror")


def test_runs_share_the_dependencies_of_an_editable_project_and_each_installs_its_own_copy(fake_host):
    lines = [Line("a.txt, line 1", "-e ${ISLES_PROJECT}/lab"), Line("a.txt, line 2", "six")]
    for run in "aab":
        install(fake_host, tree=f"runs/{run}/tree", lines=lines)
    [shared] = fake_host.root.glob("envs/*/user.in")
    assert (shared.read_text(), ["--target" in call for call in calls(fake_host)[2:]]) == ("six", [False, True, True])
    assert (fake_host.root / "runs/b/site/editable.in").read_text() == f"-e file://{fake_host.root}/runs/b/tree/lab"


def test_a_shared_environment_finds_the_editable_packages_of_its_worker(tmp_path):
    for name, text in {"shared/worker.pth": bootstrap.SITE_HOOK, "site/lab.pth": "../src", "src/lab.py": ""}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-S", "-c", "import site; site.addsitedir('shared'); import lab"]
    subprocess.run(command, cwd=tmp_path, env={bootstrap.SITE_VARIABLE: "site"}, check=True)


def test_an_environment_goes_once_no_session_and_no_other_host_uses_it(fake_host):
    def lines():
        return sorted(path.read_text() for path in fake_host.root.glob("envs/*/user.in"))

    def session(name):
        return install(fake_host, lines=[Line("a.txt, line 1", name)])

    shared = session("shared")
    [mark] = fake_host.root.glob("envs/*.used-by-*")
    mark.with_name(f"{mark.name}-2").touch()
    session("running")
    old = session("old")
    assert lines() == ["old", "running", "shared"]
    for connection in (shared, old):
        connection.close()
    until(lambda: session("new") and lines() == ["new", "running", "shared"], "the removal")


def test_a_host_with_a_new_driver_counts_as_being_set_up_again(fake_host):
    fake_host.add_program("uv", UV.format(failing="never", error="", python=sys.executable))
    wheel, installation = FileUpload.of_wheel("isles.whl", b""), Installation("wheels/isles.whl", "hf", "3.15")
    plan = HostPlan("", wheel, installation, [], "/", range(0), False, "", "runs/r", "", None)
    provisioner, found = Provisioner(plan, lambda _: None), []
    for driver in ("570.1", "570.1", "580.2"):
        fake_host.add_program("nvidia-smi", f"echo A100, {driver}")
        provisioner.is_set_up = True
        provisioner._install(fake_host.open(), None, "files")
        found.append(provisioner.is_set_up)
    assert found == [False, True, False]


def test_python_is_fetched_only_if_the_host_has_none_and_torch_falls_back_to_the_index(fake_host):
    install(fake_host, failing="*no-python-downloads*|*torch-backend*")
    pythons = [call.partition(" --python ")[2].partition(" index")[0] for call in calls(fake_host)[:2]]
    assert pythons == ["3.15 --no-python-downloads", "3.15"]
    assert ["torch-backend" in call for call in calls(fake_host)[2:]] == [True, False, False]


def add_gpus(host, driver, capabilities):
    answers = f"*compute_cap*) set -f; printf '%s\\n' {capabilities};; *) echo GPU, {driver};;"
    host.add_program("nvidia-smi", f'case "$*" in {answers} esac')


@pytest.mark.parametrize(
    ("driver", "capabilities", "failure"),
    [
        ("580.95.05", "7.0 7.0", r"capability 7\.0 is too old"),
        ("570.1", "12.0", "driver 570 is too old.* 580 or newer"),
    ],
)
def test_an_old_card_or_driver_is_refused_before_the_download(fake_host, driver, capabilities, failure):
    add_gpus(fake_host, driver, capabilities)
    with pytest.raises(SetupError, match=f"{failure}.*--device cpu"):
        install(fake_host)
    assert not (fake_host.home / "calls").exists()
    install(fake_host, wants_gpus=False)
    install(fake_host, torch_source="file:///torch")


@pytest.mark.parametrize("capabilities", ["7.5", "6.1 12.0", "[N/A]"])
def test_a_host_that_may_have_a_usable_card_gets_torch(fake_host, capabilities):
    add_gpus(fake_host, "580.95.05", capabilities)
    install(fake_host)
    assert "--torch-backend=auto " in calls(fake_host)[-1]


def test_an_old_host_python_is_refused(fake_host):
    program = "import sys; sys.version_info = (3, 14); exec(sys.argv[2])"
    fake_host.add_program("old-python", f'exec "{sys.executable}" -c "{program}" "$@"')
    with pytest.raises(SetupError, match=r"old-python is not a Python 3\.15 or newer"):
        install(fake_host, interpreter="old-python")


def test_a_torch_without_kernels_for_the_card_is_named(fake_host):
    fake_host.add_program("nvidia-smi", "echo Tesla V100, 580.1")
    connection = install(fake_host)
    [python] = fake_host.root.glob("envs/*/bin/python")
    fake_host.add_program("torch", "echo gpus: 1; echo no kernels: torch 2.16 has no kernels for the Tesla V100")
    (fake_host.programs / "torch").replace(python)
    connection.request("probe", gpus="", wants_gpus=True)
    with pytest.raises(SetupError, match=r"torch 2\.16 has no kernels for the Tesla V100\. .*--torch-source"):
        connection.reply(Environment)


def test_a_torch_index_replaces_the_automatic_choice(fake_host):
    install(fake_host, torch_source="file:///torch")
    assert "--index file:///torch" in calls(fake_host)[-1]
    assert not any("torch-backend" in call for call in calls(fake_host))


@pytest.mark.parametrize(("failing", "is_pinned"), [("never", True), ("*--constraint*", False)])
def test_torch_is_pinned_to_a_release_of_its_index_unless_that_conflicts(fake_host, failing, is_pinned):
    install(fake_host, failing, torch_source="file:///torch")
    [pin] = fake_host.root.glob("envs/*/torch.txt")
    _, pinning, resolving, *_, installing = calls(fake_host)
    assert f"{pin} {pin.with_suffix('.in')} --no-deps --index file:///torch --index-strategy=first-index" in pinning
    assert (f"--constraint {pin}" in resolving, f"--constraint {pin}" in installing) == (True, is_pinned)


def test_the_indexes_in_a_requirements_file_also_reach_the_installation(fake_host):
    install(fake_host, lines=[Line("a.txt, line 1", "--index-url file:///own")])
    assert calls(fake_host)[-1].startswith("pip install")
    [path] = fake_host.root.glob("envs/*/user.in")
    assert (f"--requirement={path}" in calls(fake_host)[-1], path.read_text()) == (True, "--index-url file:///own")


@pytest.mark.parametrize("folder", [".pip", ".config/pip", "Library/Application Support/pip"])
def test_the_users_file_of_pip_counts_unless_another_is_chosen(tmp_path, monkeypatch, folder):
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "pip.conf").write_text("[global]\nkeyring-provider = import\n")
    (tmp_path / "chosen.conf").touch()
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    assert bootstrap.pip_settings()["keyring-provider"] == "import"
    os.environ["PIP_CONFIG_FILE"] = str(tmp_path / "chosen.conf")
    assert "keyring-provider" not in bootstrap.pip_settings()


def test_uv_gets_the_indexes_certificate_and_proxy_of_pip(fake_host, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    (fake_host.home / "ca.pem").write_text("company")
    (fake_host.home / "pip.conf").write_text(
        "[global]\nextra_index_url =\n  https://127.0.0.1:1/a\n  file:///missing\ntrusted-host = 127.0.0.1:2\n"
        "proxy = 127.0.0.1:3\ncert = /other\ntimeout = 180.0\n[install]\ncert = ~/ca.pem\n"
    )
    monkeypatch.setenv("PIP_CONFIG_FILE", str(fake_host.home / "pip.conf"))
    install(fake_host)
    found = dict(line.partition("=")[::2] for line in (fake_host.home / "variables").read_text().splitlines())
    names = ("UV_EXTRA_INDEX_URL", "UV_INSECURE_HOST", "HTTPS_PROXY")
    assert [found[name] for name in names] == ["https://127.0.0.1:1/a", "127.0.0.1:2", "http://127.0.0.1:3"]
    assert found["UV_HTTP_TIMEOUT"] == "180"
    assert Path(found["SSL_CERT_FILE"]).read_text().startswith("company\n")


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        ("Because there is no version of six==99", r"Correct a.txt, line 2\.$"),
        ("Failed to fetch: https://me:pw@127.0.0.1:1/six/ invalid peer certificate", "to 127.0.0.1:1 failed.*`cert`"),
        ("error sending request for url (https://127.0.0.1:1/six/) tunnel error", "The host's proxy"),
    ],
)
def test_a_failure_names_the_line_or_the_hop(fake_host, error, remedy):
    lines = [Line("a.txt, line 1", "sixty", "sixty"), Line("a.txt, line 2", "six==99", "six")]
    with pytest.raises(SetupError, match=remedy) as caught:
        install(fake_host, failing="pip*", error=error, lines=lines)
    assert "pw@" not in str(caught.value)


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        ("No space left on device", "became full while installing.*--host-dir"),
        ("dns", "error: dns. Check that the host"),
    ],
)
def test_a_failed_installation_is_explained_and_tried_again(fake_host, error, shown):
    with pytest.raises(SetupError, match=shown):
        install(fake_host, failing="pip?install*", error=error)
    install(fake_host)
    assert len(calls(fake_host)) == 6


@pytest.mark.parametrize("usable", [0, 2])
def test_gpus_count_only_if_torch_can_use_them(fake_host, usable):
    fake_host.add_program("nvidia-smi", "echo 'Tesla T4, 580.1'; echo 'Tesla T4, 580.1'")
    assert fake_host.log_in().description.endswith(", 2 x Tesla T4")
    connection = install(fake_host)
    [python] = fake_host.root.glob("envs/*/bin/python")
    fake_host.add_program("torch", f'echo "driver too old for $CUDA_VISIBLE_DEVICES"; echo gpus: {usable}')
    (fake_host.programs / "torch").replace(python)
    connection.request("probe", gpus="0,1", wants_gpus=True)
    if usable:
        assert connection.reply(Environment).num_gpus == 2
    else:
        with pytest.raises(SetupError, match=r"\(Tesla T4, 580.1\): driver too old for 0,1.*--torch-source"):
            connection.reply(Environment)


@pytest.mark.parametrize(
    ("script", "shown"),
    [
        ("head -c 3000000 /dev/zero", "a line of over"),
        (f"echo {bootstrap.GREETING}; echo '{json.dumps({'result': {'python': 1}})}'", "invalid reply"),
        (r"printf 'bye \033[2J' >&2; exit 3", r"exit code 3: bye \\x1b\[2J"),
    ],
)
def test_a_host_that_misbehaves_at_login_is_dropped(fake_host, script, shown):
    fake_host.add_ssh(f"read -r program; {script}")
    with pytest.raises(HostError, match=shown):
        fake_host.log_in()


def test_a_host_gets_no_file_that_it_was_not_offered(fake_host):
    facts = {"python": "3", "system": "", "machine": "", "gpus": []}
    lines = [bootstrap.GREETING, json.dumps({"result": facts}), json.dumps({"result": {"files": [[1, 0]]}})]
    fake_host.add_ssh(f"read -r program; printf '%s\\n' {shlex.join(lines)}; cat >/dev/null")
    with pytest.raises(HostError, match="not offered"):
        copy_files(fake_host.log_in().connection, [FileUpload.of_wheel("a", b"a")], [], lambda _: None)
