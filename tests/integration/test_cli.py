"""The command line: help, error messages and imports."""

import json
import os
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import save_file

from isles.ops.cli.main import COMMANDS, run
from isles.ops.cli.options import setting_flag
from isles.ops.settings import section_models
from isles.workers.trainer.tasks.discovery import load_task
from support.wait import WAIT_SECONDS, until

ISLES = Path(sys.executable).with_name("isles")


def isles(*arguments: str, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
    return subprocess.run(
        [ISLES, *arguments],
        cwd=cwd,
        env=environment | {"COLUMNS": "200"} | variables,
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )


def error_line(result: subprocess.CompletedProcess[str]) -> str:
    """Return the one-line error on standard error."""
    assert "Traceback" not in result.stderr
    lines = [line for line in result.stderr.splitlines() if not line.startswith("{")]
    assert len(lines) == 1, result.stderr
    return lines[0].removeprefix("isles: ")


def test_help_imports_only_click_and_no_command() -> None:
    program = (
        "import sys\nbefore = set(sys.modules)\nfrom isles.ops.cli.main import run\nassert run(['--help']) == 0\n"
        "print(*set(sys.modules) - before, file=sys.stderr)"
    )
    result = subprocess.run([sys.executable, "-P", "-c", program], check=True, capture_output=True, text=True)
    modules = set(result.stderr.split())
    # `stdlib_module_names` omits the modules that Python's build generates.
    standard = sys.stdlib_module_names | {path.stem for path in Path(sysconfig.get_path("stdlib")).glob("*.py")}
    assert {name.partition(".")[0] for name in modules} - standard == {"click", "isles"}
    assert modules.isdisjoint(entry.load().__name__ for entry in COMMANDS.values())


@pytest.mark.long
def test_command_help_imports_no_tensor_library() -> None:
    program = (
        "import sys\nfrom isles.ops.cli.main import COMMANDS, run\nfor command in COMMANDS:\n"
        "    assert run([command, '--help']) == 0, command\n"
        "    heavy = {'torch', 'numpy', 'zmq', 'structlog'} & set(sys.modules)\n"
        "    assert not heavy, (command, heavy)"
    )
    subprocess.run([sys.executable, "-P", "-c", program], check=True, stdout=subprocess.DEVNULL, timeout=WAIT_SECONDS)


@pytest.mark.parametrize(
    ("command", "own", "others"),
    [
        ("broker", "broker", ()),
        ("outer", "outer", ()),
        ("worker", "worker", ("sync", "task")),
        ("evaluate", "evaluator", ("task",)),
        ("up", "up", ("sync", "task")),
        ("init", "init", ("sync", "task")),
        ("change", "change", ("sync",)),
    ],
)
def test_help_all_describes_every_setting(command: str, own: str, others: tuple[str, ...], tmp_path: Path) -> None:
    text = " ".join(isles(command, "--help-all", cwd=tmp_path).stdout.split())
    for section in (own, *others):
        for name, field in section_models()[section].model_fields.items() if section in section_models() else ():
            flag = setting_flag(f"{section}.{name}", own)
            assert f" {flag} " in text or f" {flag}, " in text, flag
            assert field.description
            assert field.description[1:30] in text


def test_no_arguments_shows_help_with_every_command(tmp_path: Path) -> None:
    shown = isles("--help", cwd=tmp_path).stdout
    assert all(f"  {name} " in shown for name in COMMANDS)
    bare = isles(cwd=tmp_path)
    assert bare.returncode == 2
    assert bare.stderr == shown


def test_version_flag_prints_the_version(tmp_path: Path) -> None:
    assert isles("--version", cwd=tmp_path).stdout.startswith("isles 0.")


@pytest.mark.parametrize(
    ("arguments", "variables", "message"),
    [
        (["bogus"], {}, "No such command 'bogus'"),
        (["worker", "--treads", "3"], {}, "No such option '--treads'"),
        (["worker", "--threads", "x"], {}, "the flag --threads: worker.threads = 'x' must be a whole number from 0 to"),
        (["worker", "--device", "abacus"], {}, "must be one of auto, cpu, cuda, mps"),
        (["worker", "--broker", "localhost"], {}, "is not a valid broker address"),
        (["worker", "--config", "none.toml"], {}, "none.toml cannot be read: No such file"),
        (["worker"], {"ISLES_WORKER__THREDS": "3"}, "did you mean ISLES_WORKER__THREADS?"),
        (["broker"], {"ISLES_WORKERS__X": "3"}, "the variable ISLES_WORKERS__X is not a known setting"),
        (["broker", "--set", "sync.quorum=2"], {}, "does not use the section sync. Its sections are broker, log"),
        (["broker", "--port", "70000"], {}, "the flag --port: broker.port = '70000' must be a whole number from 0"),
        (["outer"], {"ISLES_OUTER__BROKER": "x"}, "the variable ISLES_OUTER__BROKER: outer.broker = 'x'"),
        (["worker", "--tokens", "5", "--rounds", "5"], {}, "run.tokens and run.rounds are two budgets"),
        (["worker", "--task.width", "7"], {}, "task.width = 7 does not split into task.heads"),
        (["up", "--workers", "us"], {}, "write it as region=count,region=count"),
        (["up", "--workers", "us=0"], {}, "one machine takes from 1 to"),
        (["up", "--workers", "us=1,us=1"], {}, "names the region us twice"),
        (["up", "--set", "sync.qourum=1"], {}, "there is no setting sync.qourum; did you mean quorum?"),
        (["up", "--set", "sync.quorum"], {}, "write it as section.key=value"),
        (["up", "--set", "worker.us-7.step_seconds=1"], {}, "there is no worker us-7; this run has us-0, us-1"),
        (
            ["up", "--set", "worker.us-0.step_seconds=-1"],
            {},
            "worker.step_seconds = '-1' must be a number of at least 0",
        ),
        (["up", "--set", "worker.us-0.pace=1"], {}, "there is no setting worker.pace"),
        (["up", "--task", "foo"], {}, "task = 'foo' is not a valid task name. Use `gpt` or `module:function`"),
        (["up", "--task", "nomod:fn"], {}, "task nomod:fn: there is no module nomod"),
        (["worker", "--task", "nomod:fn"], {}, "task nomod:fn: there is no module nomod"),
        (["export", "--output", "x"], {}, "give either --broker or --run-dir"),
        (["export", "--output", "x", "--run-dir", "none"], {}, "none is not a run folder"),
        (["sample"], {}, "there is no file runs/demo/model.safetensors"),
        (["history"], {}, "Pass either a run folder or a broker"),
        (["history", "none"], {}, "none is not a run folder: it has no store"),
        (["history", "none", "--last", "0"], {}, "Invalid value for '--last'"),
        (["replay"], {}, "Pass either a run folder or a broker"),
        (["replay", "none"], {}, "none is not a run folder: it has no store"),
        (["change", "--set", "sync.quorum=3"], {}, "Missing option '--store'"),
        (["change", "--store", "none"], {}, "No run found in none"),
        (["change", "--store", "none", "--set", "run.seed=3"], {}, "run.seed cannot be changed"),
        (["change", "--store", "none", "--set", "sync.qourum=1"], {}, "there is no setting sync.qourum"),
        (["init", "--run-dir", "x"], {}, "Missing option '--from'"),
        (["init", "--from", "none"], {}, "give either --run-dir or --broker"),
        (["init", "--from", "none", "--run-dir", "x"], {}, "there is no file none"),
        (["status", "--timeout", "soon"], {}, "Invalid value for '--timeout'"),
        (["history", "--timeout", "0", "x"], {}, "is not a number of seconds above 0"),
    ],
)
def test_usage_error_is_one_line_with_exit_code_2(arguments, variables, message, tmp_path, monkeypatch, capsys):
    if arguments[0] in {"broker", "outer", "worker"}:  # a service takes over the signals of its process
        result = isles(*arguments, cwd=tmp_path, **variables)
    else:
        monkeypatch.chdir(tmp_path)
        result = subprocess.CompletedProcess(arguments, run(arguments), *capsys.readouterr())
    assert message in error_line(result)
    assert result.returncode == 2
    assert result.stdout == ""


def test_unreachable_broker_gives_exit_code_5(tmp_path: Path) -> None:
    result = isles("status", "--broker", "tcp://127.0.0.1:1", "--timeout", "0.3", cwd=tmp_path)
    assert result.returncode == 5
    assert "No broker answered at tcp://127.0.0.1:1 within 0.3 s" in error_line(result)


def test_sample_refuses_a_foreign_file(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    path.write_bytes(b"\x08\0\0\0\0\0\0\0{}      ")
    result = isles("sample", "--model", str(path), cwd=tmp_path)
    assert result.returncode == 2
    assert "is not a safetensors file written by isles" in error_line(result)


# ------------------------------------------------------------------------------------------------------ a real process


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """A broker process and its address."""
    command = [ISLES, "broker", "--store", tmp_path / "store", "--port", "0", "--log-file", tmp_path / "broker.jsonl"]
    with subprocess.Popen([str(part) for part in command], stdin=subprocess.PIPE) as process:
        try:
            yield process, wait_for_address(process, tmp_path / "store" / "address")
        finally:
            process.kill()


def wait_for_address(process: subprocess.Popen[bytes], path: Path) -> str:
    until(path.exists, "the broker's address", [process])
    return path.read_text(encoding="utf-8").strip()


@pytest.mark.long
def test_status_shows_an_answering_broker_and_exits_with_0(
    broker: tuple[subprocess.Popen[bytes], str], tmp_path: Path
) -> None:
    _, address = broker
    shown = isles("status", "--broker", address, cwd=tmp_path)
    assert (shown.returncode, "has no run yet" in shown.stdout) == (0, True), shown.stderr
    answer = json.loads(isles("status", "--broker", address, "--json", cwd=tmp_path).stdout)
    assert answer["run"] == ""
    assert answer["totals"]["rounds_committed"] == 0


@pytest.mark.long
def test_init_starts_a_run_once_and_history_lists_version_0(
    broker: tuple[subprocess.Popen[bytes], str], tmp_path: Path
) -> None:
    _, address = broker
    (tmp_path / "corpus").mkdir()
    (tmp_path / "corpus" / "text.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 2000)
    settings = {"corpus": str(tmp_path / "corpus"), "layers": 1, "width": 16, "heads": 1, "context": 16}
    save_file(load_task("gpt", settings).build_model(5).state_dict(), tmp_path / "weights.safetensors")
    flags = [f"--set=task.{name}={value}" for name, value in settings.items()]
    init = ("init", "--from", "weights.safetensors", "--broker", address, *flags, "--run.id=given", "--rounds=3")
    started = isles(*init, cwd=tmp_path)
    assert started.returncode == 0, started.stderr
    assert started.stdout.startswith("started the run given from weights.safetensors: ")
    again = isles(*init, cwd=tmp_path)
    assert again.returncode == 3
    assert "has a run already" in error_line(again)
    history = json.loads(isles("history", "--broker", address, "--json", cwd=tmp_path).stdout)
    assert [[one["version"] for one in part["versions"]] for part in history["fragments"]] == [[0]] * 4
    replayed = isles("replay", "--broker", address, cwd=tmp_path)
    assert (replayed.returncode, replayed.stdout.count("nothing to recompute after version 0")) == (0, 4)
    from_folder = isles("history", str(tmp_path), cwd=tmp_path)  # the folder has a store that this broker is running on
    assert "fragment 3" in from_folder.stdout


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_stop_signal_gives_exit_code_0_and_is_logged(
    broker: tuple[subprocess.Popen[bytes], str], tmp_path: Path, number: signal.Signals
) -> None:
    process, _ = broker
    process.send_signal(number)
    assert process.wait(WAIT_SECONDS) == 0
    events = [json.loads(line)["event"] for line in (tmp_path / "broker.jsonl").read_text().splitlines()]
    assert (events[0], events[-1]) == ("process.started", "process.stopped")


@pytest.mark.long
def test_second_broker_on_a_store_is_refused(broker: tuple[subprocess.Popen[bytes], str], tmp_path: Path) -> None:
    result = isles("broker", "--store", str(tmp_path / "store"), "--port", "0", cwd=tmp_path)
    assert result.returncode == 2
    assert "store" in error_line(result)
    (tmp_path / "state.json").write_text("{}")  # which makes it a run folder
    exported = isles("export", "--run-dir", str(tmp_path), "--output", "x.safetensors", "--timeout", "60", cwd=tmp_path)
    assert exported.returncode == 2
    assert "has no parameters yet" in error_line(exported), "export reads the store without a broker of its own"


def test_a_process_ends_when_its_supervisor_is_gone(tmp_path: Path) -> None:
    log = tmp_path / "broker.jsonl"
    command = [ISLES, "broker", "--store", tmp_path / "store", "--port", "0", "--log-file", log, "--exit-with-parent"]
    with subprocess.Popen([str(part) for part in command], stdin=subprocess.PIPE) as process:
        wait_for_address(process, tmp_path / "store" / "address")
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(WAIT_SECONDS) == 0
