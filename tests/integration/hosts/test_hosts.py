"""`isles up --hosts` through real sshd. Except in the last test, the hosts use this environment's packages."""

import json
import os
import shutil
import signal
import subprocess
import sys
from importlib.metadata import version

import pytest

from isles.ops.cli.main import run as run_command
from isles.workers.tracking.used_files import journal_in, read_states
from support.data_server import DataServer
from support.manual import ROOT, readme_commands
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

SECRET = "hf_secret_of_the_launcher"
SCRIPT = """
import os, sys, threading, torch, isles
from shapes import WIDTH
print("token:", len(os.environ["HF_TOKEN"]), "other:", "OTHER" in os.environ, "file:", open(sys.argv[1]).read())
model = torch.nn.Linear(WIDTH, WIDTH)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with isles.Learner(model, optimizer) as learner:
    while not learner.budget_reached:
        model(torch.randn(WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=1)
        threading.Event().wait(0.1)
"""


def host_flags(site):
    return (f"--ssh-config={site.config}", f"--host-python={sys.executable}")


def host_events(run, event, child):
    return [one for one in run.events("up") if one["event"] == event and one["child"] == child]


def accepted(run, learner):
    return sum(one["event"] == "contribution.accepted" and one["learner"] == learner for one in run.events("broker"))


def wait_for_work(run, process, learner):
    """Wait for more contributions than can have been in flight."""
    count = accepted(run, learner) + 3
    run.wait_for(process, lambda: accepted(run, learner) >= count, f"work of {learner}")


def worker_pids(host):
    return {pid for pid, command in host.processes().items() if " worker --id " in command}


def assert_nothing_is_left(site, *hosts):
    assert site.clients() == {}
    for host in hosts:
        host.wait_until_idle()
        assert list(host.home.rglob("*.key")) == []


def test_the_readmes_fine_tune_finishes_on_a_host_and_can_be_rolled_back(
    site, small_runs, tiny_model, tmp_path, monkeypatch, capsys
):
    from integration.test_fine_tuning import chat_loss

    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / "examples", "examples")
    chats, commands, host = tmp_path / "examples/chats.jsonl", readme_commands(), site.add_on_loopback("gpu1")
    up, model = commands["up"], tiny_model(initializer_range=0.2, max_position_embeddings=512)
    up[up.index("--model") + 1] = model.name
    del up[up.index("--workers") : up.index("--workers") + 2]
    up[up.index("--epochs") + 1] = "8"  # with fewer, whether the tiny model learns the word depends on the batches
    run = small_runs(up[1])
    summary = run.finish(site.start(*up, "--hosts=us=gpu1", *host_flags(site), "--lr=0.01", "--no-evaluator"))
    assert (summary["status"], summary["restarts"]) == ("finished", 0)
    assert_nothing_is_left(site, host)

    assert run_command([*commands["sample"], "--temperature=0", "--num-tokens=5"]) == 0
    assert "Ahoy!" in capsys.readouterr().out
    assert run_command(commands["export"]) == 0
    trained = chat_loss(commands["export"][-1], chats)
    assert trained == pytest.approx(chat_loss(run.run_dir / "model", chats), abs=1e-4)

    assert run_command(["rollback", str(run.run_dir), "--to=0"]) == 0
    assert run_command(["export", str(run.run_dir), "--merge", "--output=untrained"]) == 0
    assert chat_loss("untrained", chats) > trained + 1


@pytest.mark.soak
def test_a_fine_tune_finishes_through_a_cut_link_a_wiped_host_and_a_killed_launcher(
    site, small_run, tiny_model, chat_file
):
    run, one, two, learners = small_run, site.add_isolated("gpu1"), site.add_isolated("gpu2"), ("us-gpu1", "eu-gpu2")
    model = tiny_model()
    (model / "notes.txt").write_text("private")
    task = (f"--model={model.name}", f"--data={chat_file().name}", "--lora-rank=4", "--lr=0.01", "--tokens=150k")
    slowly = ("--step-seconds=2", "--batch-size=1", "--no-evaluator")
    sync = ("--sync.interval-steps=2", "--sync.num-fragments=2")
    first = run.start(*task, *slowly, *sync, "--hosts=us=gpu1,eu=root@gpu2", *host_flags(site))
    for learner in learners:
        wait_for_work(run, first, learner)
    assert list(one.home.rglob("notes.txt")) == []
    assert [path.read_text() for path in one.home.rglob("*.key")] == [(run.run_dir / "keys/us-gpu1.key").read_text()]

    one.set_link("down")
    two.wipe()
    run.wait_for(first, lambda: host_events(run, "host.failed", "us-gpu1"), "the loss of the link")
    one.set_link("up")
    run.wait_for(first, lambda: len(host_events(run, "host.connected", "us-gpu1")) > 1, "a new connection")
    for learner in learners:
        wait_for_work(run, first, learner)
    assert "tty" not in host_events(run, "host.failed", "eu-gpu2")[0]["text"].partition("Check")[0]
    assert [len(host_events(run, "child.started", learner)) for learner in learners] == [1, 2]

    survivors = worker_pids(one) | worker_pids(two)
    first.kill()
    first.communicate()
    second = run.start(*slowly)
    run.wait_for(second, lambda: run.count("broker", "broker.started") > 1, "a new broker")
    for learner in learners:
        wait_for_work(run, second, learner)
    assert worker_pids(one) | worker_pids(two) == survivors
    assert run.count("us-gpu1", "process.started") == 1
    assert run.ask("status", run.run_dir)["regions"].keys() == {"us", "eu"}

    second.send_signal(signal.SIGINT)
    second.communicate(timeout=WAIT_SECONDS)
    assert second.returncode == 130
    assert [run.count(learner, "learner.drained") for learner in learners] == [1, 1]
    assert_nothing_is_left(site, one, two)

    copies = {path: path.stat().st_ctime_ns for path in one.home.rglob("files/**/*") if path.is_file()}
    summary = run.finish(run.start("--evaluator", "--batch-size=16"))
    assert copies == {path: path.stat().st_ctime_ns for path in copies} != {}
    assert summary["tokens_merged"] >= 150_000
    assert summary["val_loss_last"] < 5.4  # an untrained model has ln 257 = 5.55
    assert (run.run_dir / "model/adapter_model.safetensors").is_file()
    checked = run.isles("check", run.run_dir)
    assert checked.returncode == 0, checked.stdout
    assert "eu-gpu2" in run.isles("tail", run.run_dir, "--event=learner.drained").stdout
    assert_nothing_is_left(site, one, two)


def test_a_script_follows_the_list_of_hosts_and_exits_without_its_launcher(site, small_run, tmp_path, monkeypatch):
    run, one, two = small_run, site.add_on_loopback("gpu1"), site.add_on_loopback("gpu2")
    for name, text in (("train.py", SCRIPT), ("shapes.py", "WIDTH = 4"), ("input.txt", "hello"), ("hosts", "gpu1")):
        (tmp_path / name).write_text(text)
    site.add_unreachable("off")
    monkeypatch.setenv("HF_TOKEN", SECRET)
    monkeypatch.setenv("OTHER", "1")
    flags = ("--hosts=@hosts", "--copy=shapes.py,*.txt", "--forward-env=HF_TOKEN", "--tokens=1B", *host_flags(site))
    flags += ("--sync.interval-steps=2", "--sync.num-fragments=1", "--set=worker.broker_timeout_seconds=20")
    process = site.start("up", run.run_dir, *flags, "--", "python", "train.py", tmp_path / "input.txt")
    wait_for_work(run, process, "remote-gpu1")
    assert f"token: {len(SECRET)} other: False file: hello" in (run.run_dir / "logs/remote-gpu1.err").read_text()
    assert read_states(journal_in(run.run_dir / "logs")).keys() == {"train.py", "shapes.py", "input.txt"}

    (tmp_path / "hosts").write_bytes(b"\xef\xbb\xbfoff\r\neu = gpu2  # rented\r\n")
    wait_for_work(run, process, "eu-gpu2")
    run.wait_for(process, lambda: host_events(run, "host.removed", "remote-gpu1"), "the removal")
    one.wait_until_idle()
    allowed = run.isles("keys", "list", f"--keys={run.run_dir / 'keys'}").stdout
    assert ("eu-gpu2" in allowed, "remote-gpu1" in allowed) == (True, False)
    assert "Connection refused" in host_events(run, "host.failed", "remote-off")[0]["text"]
    commands = (site.clients() | two.processes()).values()
    assert [command for command in commands if SECRET in command] == []

    process.kill()
    process.wait()
    two.wait_until_idle()
    [log] = two.home.rglob("eu-gpu2.jsonl")
    assert "has not answered for broker_timeout_seconds = 20" in log.read_text()
    assert len(list(two.home.rglob("checkpoint.json"))) == 1
    assert_nothing_is_left(site, one, two)
    files = [path for folder in (tmp_path, site.folder) for path in folder.rglob("*") if path.is_file()]
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []


@pytest.mark.soak
def test_a_private_run_waits_for_each_host_until_it_is_taken_off_the_list(site, small_run, tmp_path):
    run, hosts = small_run, tmp_path / "hosts.txt"
    site.add_on_loopback("gpu1")
    site.add_unreachable("gone")
    hosts.write_text("eu=gpu1\nap=gone\n")
    flags = ("--private-data", "--workers=us=1", "--relays", "--ranks=2", "--tokens=20k", "--no-evaluator")
    up = run.begin(*flags, f"--hosts=@{hosts}", *host_flags(site), "--step-seconds=0.2")
    run.read_until(up, "waiting for 1 more site to join (missing: ap-gone)")
    hosts.write_text("eu=gpu1\n")
    assert [one["site"] for one in run.finish(up)["sites"]] == ["eu-gpu1", "us"]
    assert run.contributors() == {"eu-gpu1", "us-0"}


def test_each_refusal_of_sshd_is_shown_with_its_remedy(site, small_run):
    site.add_on_loopback("no-python", variables="PATH=/nowhere")
    for name in ("wrong-key", "new-host", "changed-host"):
        site.add_on_loopback(name)
    site.add_unreachable("off")
    (site.folder / "other-hosts").write_text(f"test-host {(site.folder / 'user-key.pub').read_text()}")
    site.config.write_text(
        "Host wrong-key\n  PubkeyAuthentication no\nHost new-host\n  HostKeyAlias unknown\n"
        f"Host changed-host\n  UserKnownHostsFile {site.folder}/other-hosts\n{site.config.read_text()}"
    )
    remedies = {
        "no-python": "Install Python 3",
        "wrong-key": "ssh-copy-id",
        "new-host": "accept the key",
        "changed-host": "remove the old key",
        "off": "Check that the machine is up",
    }
    done = small_run.isles("up", small_run.run_dir, f"--hosts={','.join(remedies)}", f"--ssh-config={site.config}")
    *lines, last = done.stderr.splitlines()
    assert (done.returncode, last) == (5, "isles: No host can be used.")
    shown = dict(line.removeprefix("host remote-").split(": ", 1) for line in lines)
    assert {name: remedy in shown[name] for name, remedy in remedies.items()} == dict.fromkeys(remedies, True)
    assert not small_run.run_dir.exists()


def test_a_passphrase_and_a_new_host_key_are_asked_for_on_the_terminal(site, small_run):
    host = site.add_on_loopback("gpu1")
    (site.folder / "known-hosts").write_text("")
    subprocess.run(
        ["ssh-keygen", "-q", "-p", "-P", "", "-N", "open sesame", "-f", site.folder / "user-key"], check=True
    )
    flags = ("--hosts=gpu1", f"--ssh-config={site.config}", "--host-python=/missing/python")
    terminal, device = os.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), device)
    arguments = ("up", small_run.run_dir, *small_run.task, "--no-evaluator", *flags)
    process = site.start(*arguments, **streams, preexec_fn=lambda: os.login_tty(0))
    os.close(device)
    with open(terminal, "r+b", buffering=0) as screen:
        for prompt, answer in (
            (b"continue connecting", b"yes\n"),
            (b"Enter passphrase", b"open sesame\n"),
            (b"host remote-gpu1: Linux", b""),
            (b"isles: cannot use the host remote-gpu1: --host-python /missing/python is not a Python", b""),
        ):
            output = b""
            while prompt not in output:
                output += screen.read(1)
            screen.write(answer)
        assert process.wait(WAIT_SECONDS) == 1
    assert_nothing_is_left(site, host)


@pytest.mark.soak
def test_hosts_stream_a_mixture_of_a_signed_url_and_a_copied_folder(site, small_run, tiny_model, tmp_path):
    hosts, signature = [site.add_on_loopback(name) for name in ("gpu1", "gpu2")], "sig=5ecre7"
    for name in ("served", "code"):
        (tmp_path / name).mkdir()
        lines = (json.dumps({"text": f"{name} document {number} " * 4}) + "\n" for number in range(20_000))
        (tmp_path / name / "a.jsonl").write_text("".join(lines))
    with DataServer(tmp_path / "served") as server:
        server.signature = signature
        data = (f"--data={server.endpoint}/files/a.jsonl?{signature}", "--data=code", "--data-weights=0.8,0.2")
        task = (f"--model={tiny_model()}", "--from-scratch", "--streaming", "--tokens=1M", "--lr=0.01", *data)
        flags = ("--step-seconds=0.05", "--hosts=us=gpu1,eu=gpu2", "--copy=code", *host_flags(site))
        summary = small_run.finish(small_run.start(*task, *flags))
    assert summary["val_loss_last"] < 2  # an untrained model has ln 257 = 5.55
    assert all(accepted(small_run, learner) for learner in ("us-gpu1", "eu-gpu2"))
    assert small_run.isles("check", small_run.run_dir).returncode == 0
    assert_nothing_is_left(site, *hosts)
    files = [path for folder in (tmp_path, site.folder) for path in folder.rglob("*") if path.is_file()]
    assert [path for path in files if signature.encode() in path.read_bytes()] == []


@pytest.mark.soak
@pytest.mark.timeout(3000)
def test_a_host_with_only_python_installs_everything_and_fine_tunes(site, small_run, tiny_model, chat_file):
    """Needs a package index. TORCH_SOURCE or pip's PIP_FIND_LINKS can name a folder with a CPU build of torch."""
    shims = site.folder / "bare"
    shims.mkdir()
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", shims], check=True)
    host = site.add_on_loopback("gpu1", variables=f"PATH={shims}/bin:/usr/bin:/bin")
    source = os.environ.get("TORCH_SOURCE") or os.environ.get("PIP_FIND_LINKS", "")
    task = (f"--model={tiny_model()}", f"--data={chat_file()}", "--lora-rank=4", "--lr=0.01", "--epochs=2")
    process = small_run.start(*task, "--hosts=gpu1", f"--ssh-config={site.config}", f"--torch-source={source}")
    sys.stdout.write("".join(process.communicate(timeout=10 * WAIT_SECONDS)))
    summary = small_run.finish(process)
    assert summary["val_loss_last"] < summary["val_loss_first"]
    [lock] = host.home.glob(".cache/isles/envs/*/requirements.txt")
    assert f"transformers=={version('transformers')}" in lock.read_text()
    assert "isles @ file://" in lock.read_text()
    assert "nvidia" not in lock.read_text()

    steps = len(host_events(small_run, "host.progressed", "remote-gpu1"))
    small_run.finish(small_run.start("--epochs=3", "--no-evaluator"))
    again = {event["text"] for event in host_events(small_run, "host.progressed", "remote-gpu1")[steps:]}
    assert again <= {"checking files", "starting"}
    assert_nothing_is_left(site, host)
