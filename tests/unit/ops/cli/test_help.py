"""Length, completeness and examples of `--help` and `--help-all`."""

import re
import shlex

import click
import pytest

from isles.ops.cli.main import COMMANDS, GROUPS, isles, run

TOP_LEVEL = {name: isles.get_command(None, name) for name in COMMANDS}
ALL = TOP_LEVEL | {
    f"{name} {child}": command
    for name, group in TOP_LEVEL.items()
    for child, command in getattr(group, "commands", {}).items()
}


@pytest.fixture
def output(monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "100")

    def read(line):
        assert run(line.split()) == 0
        return capsys.readouterr().out

    return read


@pytest.mark.parametrize("path", ["", *ALL])
def test_help_fits_one_screen(path, output):
    lines = output(f"{path} --help").splitlines()
    assert len(lines) <= 40
    assert max(map(len, lines)) <= 100


@pytest.mark.parametrize("path", ALL)
def test_the_example_parses(path, output):
    example = re.search(rf"Example:\n  isles {path} (.+)", output(f"{path} -h"))[1]
    ALL[path].make_context(path, shlex.split(example))


@pytest.mark.parametrize("path", ALL)
def test_full_help_lists_every_option(path, output):
    words = set(re.findall(r"[\w.-]+", output(f"{path} --help-all")))
    assert {one.opts[0] for one in ALL[path].params if isinstance(one, click.Option) and not one.hidden} <= words


def test_commands_are_grouped(output):
    text = output("--help")
    assert re.findall(r"^(\S.*):$", text, re.MULTILINE) == list(GROUPS)
    assert "--version" in text
