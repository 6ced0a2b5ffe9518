"""No message names, as plain text, a command that Compose runs in another form."""

import ast
import re

import pytest

from isles.ops.compose.forms import ANYWHERE, AT_HOME, IN_REGION, WITHOUT_BROKER

STARTS = "|".join(map(re.escape, {*AT_HOME, *WITHOUT_BROKER, *IN_REGION, *ANYWHERE}))
COMMAND = re.compile(rf"(?:^|`)isles (?:{STARTS})\b")
HELP_NAME = re.compile(r"help|description|(\w+_)?(HELP|TEXT)")
NO_ADVICE = (
    " ADDRESS --key {path}",  # for the machine that gets a new key
    "COMMAND must contain",
    "Operator key file, created by",  # the help of --key
    "Print the logs of a run",  # the help of `isles tail`
)


def is_documentation(node):
    """Return whether a node is a docstring or a help text, which are the same everywhere."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return True
        case ast.keyword(arg=str(name)) | ast.AnnAssign(target=ast.Name(id=name)):
            return bool(HELP_NAME.fullmatch(name))
    return False


def plain_commands(node):
    if isinstance(node, ast.Constant) and isinstance(node.value, str) and COMMAND.search(node.value):
        yield node
    for child in () if is_documentation(node) else ast.iter_child_nodes(node):
        yield from plain_commands(child)


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ('raise UsageError("Use `isles change`.")', True),
        ('log.warning("a.b", text=f"Use `isles " "keys new {name}`.")', True),
        ('command = f"isles doctor --broker {address}"', True),
        ('raise UsageError("Use " + advised("change") + ".")', False),
        ('click.Option(["--key"], help="From `isles keys new`.")', False),
    ],
)
def test_the_search_finds_commands_in_messages(source, is_found):
    assert any(plain_commands(ast.parse(source))) == is_found


@pytest.mark.slow
def test_messages_name_commands_with_advised(package_files):
    sources = {path: path.read_text(encoding="utf-8") for path in package_files}
    found = [
        f"{path}:{node.lineno}"
        for path, source in sources.items()
        if "isles " in source
        for node in plain_commands(ast.parse(source))
        if not any(words in node.value for words in NO_ADVICE)
    ]
    assert found == []
