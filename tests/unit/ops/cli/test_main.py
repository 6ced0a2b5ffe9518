"""Commands report failures as a one-line error and an exit code, without a traceback."""

import errno
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

from isles.ops.cli import main
from isles.ops.cli.options import Number
from isles.proto.errors import FencedError, IslesError, RefusedError, StoreLockedError, UnreachableError, UsageError


@pytest.fixture
def run_raising(monkeypatch: pytest.MonkeyPatch) -> Callable[[BaseException], int]:
    """Runs a command that raises."""

    def run(error: BaseException) -> int:
        @click.command("status")
        def status() -> None:
            raise error

        monkeypatch.setattr(main.Commands, "get_command", lambda _self, _context, _name: status)
        return main.run(["status"])

    return run


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (UsageError("fix it"), 2),
        (StoreLockedError("fix it"), 2),
        (RefusedError("fix it"), 3),
        (FencedError("fix it"), 4),
        (UnreachableError("fix it"), 5),
        (click.ClickException("fix it"), 1),
    ],
)
def test_expected_error_prints_its_message_and_sets_its_exit_code(
    error: IslesError, code: int, run_raising: Callable[[BaseException], int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_raising(error) == code
    out, err = capsys.readouterr()
    assert (out, err) == ("", "isles: fix it\n")


def test_a_text_of_several_lines_becomes_one(
    run_raising: Callable[[BaseException], int], capsys: pytest.CaptureFixture[str]
) -> None:
    run_raising(UsageError("first\n  second"))
    assert capsys.readouterr().err == "isles: first second\n"


def test_an_interrupt_is_exit_code_130(run_raising: Callable[[BaseException], int]) -> None:
    assert run_raising(KeyboardInterrupt()) == 130
    assert run_raising(click.Abort()) == 130


def test_full_output_disk_is_not_an_internal_error(
    run_raising: Callable[[BaseException], int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_raising(OSError(errno.ENOSPC, "No space left on device")) == 1
    (message,) = capsys.readouterr().err.splitlines()
    assert message.startswith("isles: the disk is full")


@pytest.mark.parametrize("name", ["numpy", "torch", "torch.nn", "safetensors.torch", "zstandard"])
def test_missing_training_library_is_named(
    name: str, run_raising: Callable[[BaseException], int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_raising(ModuleNotFoundError(f"No module named {name!r}", name=name)) == 2
    (message,) = capsys.readouterr().err.splitlines()
    assert f"needs {name.partition('.')[0]}, which is not installed. Run `pip install -e '.[train]'`" in message


def test_missing_isles_module_is_an_internal_error(run_raising: Callable[[BaseException], int]) -> None:
    assert run_raising(ModuleNotFoundError("No module named 'isles.proto.x'", name="isles.proto.x")) == 70


def test_internal_error_is_logged_with_its_traceback_and_summarised(
    run_raising: Callable[[BaseException], int], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_raising(LookupError("no such thing")) == 70
    log, message = capsys.readouterr().err.splitlines()
    assert '"event": "process.failed"' in log
    assert "Traceback" in log
    assert message == "isles: unexpected LookupError: no such thing (internal error; see the log)"


def test_logged_error_is_not_logged_twice(
    run_raising: Callable[[BaseException], int], capsys: pytest.CaptureFixture[str]
) -> None:
    error = LookupError("x")
    error.is_logged = True  # type: ignore[attr-defined]
    run_raising(error)
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_broken_pipe_is_not_an_error(
    run_raising: Callable[[BaseException], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdout", sys.stdout)
    assert run_raising(BrokenPipeError()) == 0


def options(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[str, click.Option]]:
    """Cover a command and its subcommands, with the arguments that select each."""
    context = click.Context(command)
    for option in command.params:
        if isinstance(option, click.Option):
            yield " ".join((*path, option.opts[0])), option
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from options(below, (*path, name))


def test_flags_reject_oversized_numbers() -> None:
    """Python accepts integers of any size, but the libraries that receive them would raise."""
    of_plans = {"up --chaos-seed", "plan --chaos-seed", "chaos --seed"}  # the plan that they become has the bound
    found = list(options(main.isles))
    assert {arguments for arguments, option in found if isinstance(option.type, click.types.IntParamType)} == of_plans
    bounded = [option for _, option in found if isinstance(option.type, Number)]
    assert len(bounded) > 5
    for option in bounded:
        context = click.Context(main.isles)
        valid = 2 if option.name == "context" else 1
        assert option.type.convert(str(valid), option, context) == valid
        for text in ("-1", "x", "1.5", str(10**23), "9" * 5000):
            with pytest.raises(click.BadParameter):
                option.type.convert(text, option, context)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["statsu"], "isles: No such command 'statsu'; did you mean 'status'?"),
        (["keys", "lst"], "isles: No such command 'lst'; did you mean 'list'?"),
        (["status", "--jsn"], "isles: No such option '--jsn'; did you mean '--json'?"),
        (["up", "--tokns", "3"], "isles: No such option '--tokns'; did you mean one of: "),
        (["bogus"], "isles: No such command 'bogus'; see `isles --help`"),
    ],
)
def test_typo_gets_a_suggestion(arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(arguments) == 2
    error = capsys.readouterr().err
    assert error.startswith(message)
    assert error.count("\n") == 1


def test_completion_after_an_unknown_command_is_silent(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in {"_ISLES_COMPLETE": "bash_complete", "COMP_WORDS": "isles statsu --", "COMP_CWORD": "2"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit) as end:
        main.run([])
    assert end.value.code == 0
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("flag", ["--tokens", "--rounds", "--seed"])
def test_run_rejects_numbers_too_large_for_its_record(
    flag: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(["up", "--run-dir", str(tmp_path / "run"), flag, str(10**23)]) == 2
    assert "must be a whole number" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()
