"""Generate the pages of docs/reference/ that `PAGES` lists from the code. The others are written by hand.

    python docs/generate.py            rewrite outdated pages
    python docs/generate.py --check    list outdated pages and exit with 1 if there are any

Descriptions come from docstrings and settings models, except those of log events, which are in docs/event_texts.toml.
"""

import annotationlib
import ast
import importlib
import inspect
import re
import sys
import textwrap
import tomllib
from collections.abc import Callable, Iterable, Iterator
from functools import cache, cached_property
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import click
from pydantic import BaseModel

import isles as package
from isles import integrations
from isles.ops.cli.help import SHORT_HELP, option_groups
from isles.ops.cli.main import COMMANDS, GROUPS, isles
from isles.ops.cli.options import SettingOption
from isles.ops.exit_codes import HOPELESS_CODES
from isles.ops.settings import section_models
from isles.proto import errors, messages
from isles.proto.config.loader import allowed_values, may_be_auto
from isles.proto.config.traits import Trait
from isles.proto.observability import events
from isles.workers.integrations.callback import RunCallback

DOCS: Final = Path(__file__).resolve().parent
REFERENCE: Final = DOCS / "reference"
EVENT_TEXTS: Final = DOCS / "event_texts.toml"
NOTE: Final = "<!-- Written by `make docs`. Change the code it is made from, not this file. -->"

# ----------------------------------------------------------------------------------------------------------- markdown


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> list[str]:
    """Format a Markdown table and a trailing blank line, or nothing if there are no rows."""
    names = list(head)
    body = ["| " + " | ".join(cell(text) for text in row) + " |" for row in rows]
    if not body:
        return []
    return ["| " + " | ".join(names) + " |", "|" + "---|" * len(names), *body, ""]


def cell(text: str) -> str:
    """Collapse whitespace and escape pipes for a table cell."""
    return " ".join(text.split()).replace("|", "\\|")


def code(text: str) -> str:
    return f"`{text}`" if text else ""


def sentence(text: str) -> str:
    """Capitalise the text and end it with a full stop."""
    text = " ".join(text.split())
    return text[:1].upper() + text[1:] + ("" if text.endswith((".", "?", "!")) or not text else ".")


def paragraphs(text: str) -> Iterator[str]:
    """Convert a command's help to Markdown."""
    for block in re.split(r"\n\s*\n", text):
        yield " ".join(block.split())
        yield ""


def page(title: str, introduction: str, lines: Iterable[str]) -> str:
    return "\n".join([f"# {title}", "", NOTE, "", introduction.strip(), "", *lines]).rstrip() + "\n"


# ------------------------------------------------------------------------------------------------------- command tree


def contexts_below(parent: click.Context, names: Iterable[str]) -> Iterator[click.Context]:
    """Yield the contexts of these commands, each followed by those of its subcommands."""
    assert isinstance(parent.command, click.Group)
    for name in names:
        command = parent.command.get_command(parent, name)
        assert command is not None
        yield (context := click.Context(command, info_name=name, parent=parent))
        if isinstance(command, click.Group):
            yield from contexts_below(context, command.list_commands(context))


@cache
def all_commands() -> list[click.Context]:
    return list(contexts_below(click.Context(isles, info_name="isles"), COMMANDS))


def shown_options(context: click.Context) -> list[click.Option]:
    return [one for one in context.command.params if isinstance(one, click.Option) and not one.hidden]


@cache
def setting_flags() -> dict[str, list[str]]:
    """Return the spellings of each setting's flag in all commands, by dotted key."""
    flags: dict[str, list[str]] = {}
    for context in all_commands():
        for option in shown_options(context):
            if isinstance(option, SettingOption) and option.key.partition(".")[0] in section_models():
                known = flags.setdefault(option.key, [])
                known += [flag for flag in (*option.opts, *option.secondary_opts) if flag not in known]
    return flags


def setting_of(option: click.Option) -> str | None:
    """Return the key of the setting that has this option's flag and description, if there is one."""
    for key, flags in setting_flags().items():
        if option.opts[0] in flags and getattr(option, "key", key) == key:
            section, _, name = key.partition(".")
            description = sentence(section_models()[section].model_fields[name].description or "")
            if sentence(option.help or "").startswith(description):
                return key
    return None


# ----------------------------------------------------------------------------------------------------------- settings

SETTINGS_TEXT: Final = """
Each process uses some of these sections. Flags override environment variables, which override the TOML file
(`--config FILE`) and the defaults. Unknown keys are rejected in every source.

```toml
[sync]
interval_steps = 24
```

This is equivalent to `ISLES_SYNC__INTERVAL_STEPS=24`, `--sync.interval-steps 24` and `--set sync.interval_steps=24`.
The tables give each setting's flag, and [Commands](commands.md) the commands that take it. Use `--set` for the settings
of a custom task.

The `sync` settings, seed and budget are part of the run record. The first worker writes it and the others adopt it.
A process with a conflicting value is refused.

For background, see [Algorithm](../concepts/algorithm.md), [Compression](../concepts/algorithm.md#compression),
[Security](../concepts/security.md), [Relays](../concepts/architecture.md#relays) and the [Glossary](../glossary.md).
"""


def shown_default(model: type[BaseModel], name: str) -> str:
    """Format a setting's default as it would appear in TOML."""
    field = model.model_fields[name]
    if field.is_required():
        return "required"
    if Trait.DEFAULT_VARIES in field.metadata:
        return "varies"
    default = field.get_default(call_default_factory=True)
    if default is None:
        return "not set"
    text = code(f'"{default}"' if isinstance(default, str | Path) else str(default).lower())
    return f'`"auto"`, or {text} if not automatic' if may_be_auto(model, name) else text


def settings_page() -> str:
    lines: list[str] = []
    for section, model in section_models().items():
        owner = model.__module__.replace("isles.", "").replace(".", "/")
        lines += [
            f"## {section}",
            "",
            sentence(parse_docstring(model)[0].partition("\n\n")[0]),
            "",
            f"Defined in `{owner}.py`.",
            "",
        ]
        rows = [
            (
                "<br>".join(map(code, [name, *setting_flags().get(f"{section}.{name}", [])])),
                shown_default(model, name),
                allowed_values(model, name),
                sentence(field.description or ""),
            )
            for name, field in model.model_fields.items()
        ]
        lines += table(("setting and flag", "default", "allowed", "meaning"), rows)
    return page("Settings", SETTINGS_TEXT, lines)


# ------------------------------------------------------------------------------------------------------------- events

EVENTS_TEXT: Final = """
Processes log one JSON object per line, or coloured text on a terminal. Each line has `event`, `timestamp`, `level`,
`process`, `id` and the fields listed below. Event names are stable, so scripts and alerts can rely on them. See
[Monitoring](../guides/monitoring.md) for reading logs
and [Fault tolerance](../concepts/architecture.md#fault-tolerance) for recovery.
"""


def event_groups() -> Iterator[tuple[str, list[str]]]:
    """Group the events by the comment headings in EVENTS."""
    heading = "every process"
    names: list[str] = []
    for line in inspect.getsource(events).splitlines():
        comment = re.match(r"    # (.+)", line)
        entry = re.match(r'    "([a-z_]+\.[a-z_]+)":', line)
        if comment:
            if names:
                yield heading, names
            heading, names = comment[1], []
        elif entry:
            names.append(entry[1])
    yield heading, names


def event_texts() -> dict[str, str]:
    """Load the event descriptions. Exits unless they cover exactly the defined events."""
    texts: dict[str, str] = tomllib.loads(EVENT_TEXTS.read_text(encoding="utf-8"))["events"]
    unlike = sorted(set(texts) ^ set(events.EVENTS))
    if unlike:
        raise SystemExit(f"{EVENT_TEXTS.name}: add or remove the description of {', '.join(unlike)}")
    return texts


def events_page() -> str:
    texts = event_texts()
    lines: list[str] = []
    for heading, names in event_groups():
        lines += [f"## {heading}", ""]
        rows = [(code(name), ", ".join(map(code, events.EVENTS[name])), sentence(texts[name])) for name in names]
        lines += table(("event", "fields", "meaning"), rows)
    return page("Events", EVENTS_TEXT, lines)


# ------------------------------------------------------------------------------------------------------------- errors

ERRORS_TEXT: Final = """
Errors are defined in `isles.proto.errors`. A command prints the error on one line and exits with its code. Error
replies from a broker have separate codes. See [Troubleshooting](../guides/troubleshooting.md) for causes and fixes.
"""


def error_rows(root: type[Exception], depth: int = 0) -> Iterator[tuple[str, str, str]]:
    """Yield an error class and its subclasses, indented by depth."""
    exit_code = str(getattr(root, "exit_code", ""))
    yield "&nbsp;" * 4 * depth + code(root.__name__), exit_code, sentence(root.__doc__ or "")
    for child in root.__subclasses__():
        if child.__module__ == errors.__name__:
            yield from error_rows(child, depth + 1)


def refusal_rows() -> Iterator[tuple[str, str, str]]:
    """Yield the wire error codes, described by their source comments."""
    source = inspect.getsource(messages)
    block = source[source.index("ErrorCode = Literal[") : source.index("REFUSALS")]
    for name, text in re.findall(r'"([a-z-]+)",\s+# (.+)', block):
        yield code(name), "yes" if name in messages.REFUSALS else "no", sentence(text)


def errors_page() -> str:
    lines = ["## Classes", "", *table(("class", "exit code", "meaning"), error_rows(errors.IslesError))]
    lines += ["## Codes of ERROR", "", *table(("code", "ends the client", "meaning"), refusal_rows())]
    exits = inspect.cleandoc(sys.modules[isles.callback.__module__].__doc__ or "").split("\n\n")[-1]
    lines += ["## Exit codes of commands", "", "```text", inspect.cleandoc(exits), "```", ""]
    return page("Errors", ERRORS_TEXT, lines)


# ----------------------------------------------------------------------------------------------------------- commands

COMMANDS_TEXT: Final = """
Most flags of training are settings, such as `--model` or `--tokens`. [Settings](settings.md) describes those, and this
page the other options. `isles COMMAND --help-all` prints both, and `--help` only the common ones.
"""
FLAGS_LISTED_MAX: Final = 10
"""A command that has all flags of a longer section refers to the section instead."""


def option_lines(context: click.Context, described: dict[tuple[str, str], str]) -> list[str]:
    """Render the options that are no settings. `described` maps each so far to the command that describes it."""
    settings = {option.get_help_record(context) for option in shown_options(context) if setting_of(option)}
    lines, links = [], []
    groups = option_groups(context)
    for group, rows in groups.items():
        own = []
        for flags, text in rows:
            if (flags, text) in settings or flags.startswith(("-h,", "--help-all")):
                continue
            path = described.setdefault((flags, text), context.command_path)
            if path == context.command_path:
                own.append((code(flags), text))
            else:
                links.append(f"[{code(flags.split()[0].rstrip(','))}](#{path.replace(' ', '-')})")
        heading = [f"**{group}**", ""] if own and len(groups) > 1 else []
        lines += [*heading, *table(("option", "meaning"), own)]
    return [*lines, f"As in other commands: {', '.join(links)}.", ""] if links else lines


def setting_lines(context: click.Context, common: list[str]) -> list[str]:
    """Name a command's flags that are settings. If it has a whole section, name only the `common` ones."""
    by_section: dict[str, list[str]] = {}
    for option in shown_options(context):
        if key := setting_of(option):
            by_section.setdefault(key.partition(".")[0], []).append(option.opts[0])
    rows = []
    for section, flags in by_section.items():
        text = ", ".join(map(code, flags))
        if len(flags) == len(section_models()[section].model_fields) > FLAGS_LISTED_MAX:
            examples = ", ".join(code(flag) for flag in common if flag in flags)
            text = f"All, such as {examples}" if examples else "All"
        rows.append((f"[{section}](settings.md#{section})", text))
    return table(("settings", "flags"), rows)


def command_lines(context: click.Context, described: dict[tuple[str, str], str]) -> list[str]:
    command, path = context.command, context.command_path
    usage = " ".join([path, *command.collect_usage_pieces(context)])
    short = SHORT_HELP[path.removeprefix("isles ")]
    return [
        *(f"## {path}", ""),
        *("```text", usage, "```", ""),
        *paragraphs(inspect.cleandoc(command.help or "")),
        *("```sh", short.example, "```", ""),
        *setting_lines(context, short.flags.split()),
        *option_lines(context, described),
    ]


def commands_page() -> str:
    rows = [
        (heading, f"[`{name}`](#isles-{name})", entry.summary)
        for heading, group in GROUPS.items()
        for name, entry in group.items()
    ]
    lines = table(("group", "command", "purpose"), rows)
    described: dict[tuple[str, str], str] = {}
    for context in all_commands():
        lines += command_lines(context, described)
    return page("Commands", COMMANDS_TEXT, lines)


# --------------------------------------------------------------------------------------------------------- Python API

PYTHON_TEXT: Final = """
```python
from isles import BaseTask, Budget, IslesError, Learner, LearningRateSchedule, PrivacyBudget
from isles import SyncSettings, Task, TransformersTask
from isles.integrations import IslesCallback, IslesLightningCallback, LeasedSampler
```

The public API consists of these names, `Route`, `Workload` in `isles.proto.messages`, and the [errors](errors.md) in
`isles.proto.errors`. Everything else is internal and may change. See
[Training loop](../guides/training-loop.md) for a complete example.
"""

PUBLIC_CLASSES: Final = {
    "Learner": "isles",  # listed first
    **{name: "isles" for name in package.__all__ if name != "__version__"},
    **dict.fromkeys(integrations.__all__, "isles.integrations"),
    "Route": "isles.proto.client.route",
}

SECTION_PATTERN: Final = re.compile(
    r"^(Args|Attributes|Returns|Yields|Raises|Advanced|Examples?|Notes?)::?\n((?: +.*\n|\n)+)", re.MULTILINE
)
SECTION_COLUMNS: Final = {"Args": "argument", "Attributes": "attribute", "Raises": "raises"}
ADVANCED: Final = "Advanced"
"""A section for what few programs need. In a class it lists arguments; in a member it says when to use that member."""


def class_nodes(module: ModuleType) -> dict[str, ast.ClassDef]:
    tree = ast.parse(inspect.getsource(module))
    return {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}


def texts_after(body: Iterable[ast.stmt]) -> dict[str, str]:
    """Extract attribute docstrings by attribute name."""
    found: dict[str, str] = {}
    name = None
    for node in body:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            if name is not None:
                found[name] = node.value.value
            name = None
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            name = node.target.id
        elif isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            name = node.targets[0].id
        else:
            name = None
    return found


def plain_type(node: ast.expr) -> str:
    """Format an annotation without its `Annotated` constraints."""

    class Strip(ast.NodeTransformer):
        def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
            self.generic_visit(node)
            is_annotated = isinstance(node.value, ast.Name) and node.value.id == "Annotated"
            return node.slice.elts[0] if is_annotated and isinstance(node.slice, ast.Tuple) else node

    copy = ast.parse(ast.unparse(node), mode="eval")
    return ast.unparse(Strip().visit(copy).body).replace("'", '"')


def parse_docstring(value: object) -> tuple[str, dict[str, str]]:
    """Split a Google-style docstring into its free text and its sections."""
    text = inspect.cleandoc(value.__doc__ or "") + "\n"
    sections = {name: textwrap.dedent(body).strip() for name, body in SECTION_PATTERN.findall(text)}
    return SECTION_PATTERN.sub("", text).strip(), sections


def section_table(column: str, body: str) -> list[str]:
    """Convert a docstring section of `name: meaning` entries to a table."""
    entries = (entry.partition(":") for entry in re.split(r"\n(?=\S)", body) if entry)
    return table((column, "meaning"), ((code(key), meaning) for key, _, meaning in entries))


def docstring_lines(value: object) -> list[str]:
    """Convert a Google-style docstring to Markdown. `advanced_lines` renders the advanced arguments of a class."""
    text, sections = parse_docstring(value)
    lines = [text, ""] if text else []
    for name, body in sections.items():
        if name in SECTION_COLUMNS:
            lines += section_table(SECTION_COLUMNS[name], body)
        elif name == ADVANCED:
            lines += [] if inspect.isclass(value) else [" ".join(body.split()), ""]
        elif name.startswith("Example"):
            introduction, _, source = body.rpartition(":\n\n")
            lines += [f"{introduction or name}:", "", "```python", textwrap.dedent(source), "```", ""]
        else:
            lines += [f"{name}: {' '.join(body.split())}", ""]
    return lines


def signature_lines(name: str, function: Callable[..., Any]) -> list[str]:
    """Render a signature from the source, where annotations and defaults keep their names."""
    node = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    assert isinstance(node, ast.FunctionDef)
    for names in (node.args.posonlyargs, node.args.args):
        names[:] = [one for one in names if one.arg not in ("self", "cls")]
    arguments = ast.unparse(node.args).replace("=", " = ")
    if len(arguments) > 80:
        arguments = "\n    " + re.sub(r", (?=\*|\w+:)", ",\n    ", arguments) + ",\n"
    result = f" -> {ast.unparse(node.returns)}" if node.returns and node.name != "__init__" else ""
    return ["```text", f"{name}({arguments}){result}", "```", ""]


def constructor_lines(cls: type[Any]) -> list[str]:
    """Render a class's `__init__`, or its fields if the constructor is generated."""
    node = class_nodes(sys.modules[cls.__module__])[cls.__name__]
    has_own = any(isinstance(one, ast.FunctionDef) and one.name == "__init__" for one in node.body)
    if has_own:
        return [*signature_lines(cls.__name__, cls.__init__), *docstring_lines(cls.__init__)]
    if cls is package.SyncSettings:
        return ["Its keyword arguments and attributes are the [`sync` settings](settings.md#sync).", ""]
    texts = texts_after(node.body)
    rows = []
    for one in node.body:
        if isinstance(one, ast.AnnAssign) and not (name := ast.unparse(one.target)).startswith("_"):
            default, text = code(ast.unparse(one.value)) if one.value else "required", texts.get(name, "")
            if issubclass(cls, BaseModel) and name in cls.model_fields:
                field = cls.model_fields[name]
                default = "required" if field.is_required() else code(repr(field.default))
                text = field.description or text
            rows.append((code(name), code(plain_type(one.annotation)), default, sentence(text)))
    return table(("field", "type", "default", "meaning"), rows)


def member_lines(cls: type[Any], *, is_advanced: bool = False) -> list[str]:
    """Render the ordinary or the advanced public properties and methods of a class."""
    properties, methods = [], []
    inherited = vars(RunCallback) if issubclass(cls, RunCallback) else {}
    for name, member in {**inherited, **vars(cls)}.items():
        if name.startswith(("_", "on_")) and name != "__call__":  # only frameworks call the on_* hooks
            continue
        if not member.__doc__:  # it implements an interface, so only the trainer or a framework calls it
            continue
        if cls is package.BaseTask and name in vars(package.Task):  # documented there
            continue
        if (ADVANCED in parse_docstring(member)[1]) != is_advanced:
            continue
        if isinstance(member, property | cached_property):
            getter = member.fget if isinstance(member, property) else member.func
            kind = annotationlib.get_annotations(getter, format=annotationlib.Format.STRING)["return"]
            properties.append((code(name), code(kind), " ".join(docstring_lines(member))))
        elif inspect.isroutine(function := getattr(cls, name)):
            methods += [f"{'####' if is_advanced else '###'} `{cls.__name__}.{name}`", ""]
            methods += [*signature_lines(name, function), *docstring_lines(function)]
    return [*table(("property", "type", "meaning"), properties), *methods]


def advanced_lines(cls: type[Any]) -> list[str]:
    """Render the arguments and members that few programs need, or nothing if there are none."""
    arguments = section_table("argument", parse_docstring(cls)[1].get(ADVANCED, ""))
    lines = [*arguments, *member_lines(cls, is_advanced=True)]
    return [f"### {ADVANCED}", "", "Most programs need none of these.", "", *lines] if lines else []


def python_page() -> str:
    lines: list[str] = []
    for name, module in PUBLIC_CLASSES.items():
        cls = getattr(importlib.import_module(module), name)
        lines += [f"## {name}", "", code(f"from {module} import {name}"), ""]
        lines += [*docstring_lines(cls), *constructor_lines(cls), *member_lines(cls), *advanced_lines(cls)]
    return page("Python API", PYTHON_TEXT, lines)


PAGES: Final[dict[str, Callable[[], str]]] = {
    "settings.md": settings_page,
    "events.md": events_page,
    "errors.md": errors_page,
    "commands.md": commands_page,
    "python.md": python_page,
}


SBATCH: Final = DOCS.parent / "deploy/learner.sbatch"


def sbatch_script() -> str:
    """Return the SLURM script with the table's exit codes, which a shell cannot import."""
    codes = " ".join(map(str, sorted(HOPELESS_CODES)))
    return re.sub(r"(?m)^hopeless='.*'", f"hopeless='{codes}'", SBATCH.read_text(encoding="utf-8"))


def main(arguments: list[str]) -> int:
    """Write or check all pages and return the exit code."""
    different = []
    for path, render in [*((REFERENCE / name, render) for name, render in PAGES.items()), (SBATCH, sbatch_script)]:
        text = render()
        if not path.is_file() or path.read_text(encoding="utf-8") != text:
            different.append(str(path.relative_to(DOCS.parent)))
            if "--check" not in arguments:
                path.parent.mkdir(exist_ok=True)
                path.write_text(text, encoding="utf-8")
    did = "differs from the code; run `make docs`" if "--check" in arguments else "written"
    sys.stdout.writelines(f"{name}: {did}\n" for name in different)
    return 1 if different and "--check" in arguments else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
