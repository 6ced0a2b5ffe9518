"""Check the links, names and commands in the documentation against the code."""

import ast
import re
import shlex
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import click
import pytest

from isles import Learner
from isles.ops.chaos.plan_file import read_file
from isles.ops.cli.main import isles
from isles.ops.cli.main import run as run_isles
from isles.ops.cli.options import flag_overrides
from isles.ops.cli.up import HAS_KEYS
from isles.ops.launcher import launch
from isles.ops.launcher.run_config import check_worker_overrides, parse_worker_overrides
from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import section_models
from isles.ops.tail.timeline import TIMELINE_ONLY
from isles.proto.config.loader import Override, from_assignment, resolve, variable_name
from isles.proto.observability.events import EVENTS

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES_INDEX = ROOT / "examples" / "README.md"
PAGES = sorted(
    [
        ROOT / "README.md",
        ROOT / "CONTRIBUTING.md",
        ROOT / "tests" / "README.md",
        EXAMPLES_INDEX,
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("benchmarks/**/*.md"),
    ]
)
HANDWRITTEN_PAGES = [path for path in PAGES if "<!-- Written by `make docs`." not in path.read_text(encoding="utf-8")]
"""Pages that are not generated."""

LEARNER_ATTRIBUTES = set(dir(Learner))
"""`learner.<name>` may be one of these attributes instead of a log event."""

COMMAND_SETTINGS = {"goodput": Scenario, "plan": PlanSettings}
"""Settings that exist only as flags."""

FILE_EXTENSIONS = {"json", "safetensors", "txt"}
"""Names with these endings are files, not log events."""


class Snippet(NamedTuple):
    """A fenced block."""

    place: str
    language: str
    text: str


def snippets_of(path: Path) -> Iterator[Snippet]:
    """Yield the fenced blocks of a page, including indented ones."""
    text = path.read_text(encoding="utf-8")
    for match in re.finditer(r"^( *)```(\w*)[^\n]*\n(.*?)^\1```$", text, re.MULTILINE | re.DOTALL):
        line = text.count("\n", 0, match.start()) + 1
        yield Snippet(f"{path.relative_to(ROOT)}:{line}", match[2], textwrap.dedent(match[3]))


SNIPPETS = [snippet for path in PAGES for snippet in snippets_of(path)]


def snippets_in(language: str) -> list[Snippet]:
    return [snippet for snippet in SNIPPETS if snippet.language == language]


def prose(path: Path) -> str:
    """Return a page without its fenced blocks."""
    return re.sub(r"^( *)```.*?^\1```$", "", path.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


def commands(language: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the location and words of each command, without comments and leading variables."""
    for snippet in snippets_in(language):
        for line in snippet.text.replace("\\\n", " ").splitlines():
            words = shlex.split(line, comments=True)
            while words and re.fullmatch(r"[A-Z_]+=.*", words[0]):
                words = words[1:]
            if words:
                yield snippet.place, [word for word in words if word != "&"]


# ---------------------------------------------------------------------------------------------------------- reference


@pytest.fixture(scope="module")
def generator(root: Path) -> ModuleType:
    """Import docs/generate.py by path."""
    spec = spec_from_file_location("generate", root / "docs" / "generate.py")
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("is_api", [False, pytest.param(True, marks=pytest.mark.long)], ids=["others", "python"])
def test_reference_is_up_to_date(generator: ModuleType, is_api: bool) -> None:
    """The page of the Python API needs Lightning."""
    outdated = [
        name
        for name, render in generator.PAGES.items()
        if (name == "python.md") == is_api and (generator.REFERENCE / name).read_text(encoding="utf-8") != render()
    ]
    assert outdated == [], "run `make docs`"


def test_each_flag_is_under_its_command_or_in_a_section_that_the_command_takes_whole(generator: ModuleType) -> None:
    def sections(name: str) -> dict[str, str]:
        text = (generator.REFERENCE / name).read_text(encoding="utf-8")
        return dict(re.findall(r"^## ([^\n]+)(.*?)(?=^## |\Z)", text, re.MULTILINE | re.DOTALL))

    by_command, by_section = sections("commands.md"), sections("settings.md")
    missing = []
    for context in generator.all_commands():
        text = by_command[context.command_path]
        text += "".join(by_section[name] for name in re.findall(r"settings\.md#(\w+)\) \| All", text))
        shown = {"-h", "--help-all", *re.findall(r"(?<![\w-])-[\w.-]*\w", text)}
        flags = [option.opts[0] for option in generator.shown_options(context)]
        missing += [f"{context.command_path} {flag}" for flag in flags if flag not in shown]
    assert missing == []


def test_only_generated_pages_say_that_they_are(generator: ModuleType) -> None:
    assert set(PAGES) - set(HANDWRITTEN_PAGES) == {generator.REFERENCE / name for name in generator.PAGES}


# -------------------------------------------------------------------------------------------------------------- links


def slug(heading: str) -> str:
    """Return the anchor that GitHub gives a heading."""
    text = re.sub(r"[`*]|\[([^\]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
    return re.sub(r"[^\w\- ]", "", text).replace(" ", "-")


def anchors(path: Path) -> set[str]:
    return {slug(match[1]) for match in re.finditer(r"^#+ (.+)$", prose(path), re.MULTILINE)}


def links(path: Path) -> list[str]:
    found = re.findall(r"\]\(([^)\s]+)\)", prose(path)) + re.findall(r'(?:src|href)="([^"]+)"', prose(path))
    return [link for link in found if not re.match(r"[a-z]+:", link)]


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_and_anchors_resolve(path: Path) -> None:
    broken = []
    for link in links(path):
        target, _, anchor = link.partition("#")
        file = (path.parent / target).resolve() if target else path
        if not file.exists() or (anchor and anchor not in anchors(file)):
            broken.append(link)
    assert broken == []


def test_pages_named_in_source_and_deployment_files_exist() -> None:
    folders = ("isles", "proto", "brokers", "outer", "workers", "ops", "examples")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    files += [*(ROOT / "deploy").rglob("*.y*ml"), *ROOT.glob("docker-compose*.yml"), ROOT / "Dockerfile"]
    pages = {page for path in files for page in re.findall(r"docs/[\w/-]+\.md", path.read_text(encoding="utf-8"))}
    assert pages
    assert [page for page in sorted(pages) if not (ROOT / page).exists()] == []


def test_all_pages_are_reachable_from_readme() -> None:
    seen, todo = set(), [ROOT / "README.md"]
    while todo:
        path = todo.pop()
        if path in seen or path.suffix != ".md":
            continue
        seen.add(path)
        todo += [(path.parent / link.partition("#")[0]).resolve() for link in links(path) if not link.startswith("#")]
    assert [str(path.relative_to(ROOT)) for path in PAGES if path not in seen] == []


def test_the_index_links_to_every_example() -> None:
    examples = {path.name for path in EXAMPLES_INDEX.parent.glob("[a-z]*.*")}
    assert examples - set(links(EXAMPLES_INDEX)) == set()


# --------------------------------------------------------------------------------------------------- documented names


def code_words() -> Iterator[tuple[str, str]]:
    """Yield each inline code span with its page."""
    for path in HANDWRITTEN_PAGES:
        for word in re.findall(r"`([^`\n]+)`", prose(path)):
            yield str(path.relative_to(ROOT)), word


def test_documented_settings_exist() -> None:
    models = section_models()
    wrong = []
    for page, word in code_words():
        match = re.match(r"([a-z]+)\.([a-z_]+)\b(?!\.|/)", word)
        if match is None or match[1] not in models or word in EVENTS or match[0].endswith((".py", ".toml")):
            continue
        if match[2] not in models[match[1]].model_fields:
            wrong.append(f"{page}: {word}")
    assert wrong == []


def test_documented_variables_exist() -> None:
    known = {variable_name(f"{name}.{key}") for name, model in section_models().items() for key in model.model_fields}
    known |= {"ISLES_DASHBOARD__TOKEN"}  # a secret, not a setting
    text = "\n".join(path.read_text(encoding="utf-8") for path in [*PAGES, ROOT / "docker-compose.yml"])
    assert set(re.findall(r"\bISLES_[A-Z]+__[A-Z_]+\b", text)) - known == set()


def test_documented_events_exist() -> None:
    nouns = {name.partition(".")[0] for name in EVENTS} - set(section_models())
    words = [(page, word) for page, word in code_words() if re.fullmatch(r"[a-z]+\.[a-z_]+", word)]
    events = [(page, word) for page, word in words if word.partition(".")[2] not in FILE_EXTENSIONS]
    wrong = [one for one in events if one[1].partition(".")[0] in nouns and one[1] not in (*EVENTS, *TIMELINE_ONLY)]
    assert [one for one in wrong if one[1].removeprefix("learner.") not in LEARNER_ATTRIBUTES] == []


def test_documented_files_exist() -> None:
    folders = "isles|proto|brokers|outer|workers|ops|tests|docs|benchmarks|examples"
    mentioned = [(page, word) for page, word in code_words() if re.fullmatch(rf"(?:{folders})/[\w./-]*", word)]
    assert [(page, word) for page, word in mentioned if not (ROOT / word).exists()] == []


def test_the_installation_page_lists_exactly_the_extras(project: dict[str, Any]) -> None:
    listed = re.findall(r"^\| `([\w-]+)` \|", prose(ROOT / "docs" / "installation.md"), re.MULTILINE)
    assert sorted(listed) == sorted(project["project"]["optional-dependencies"])


# ------------------------------------------------------------------------------------------------------------ snippets


def test_snippets_are_found() -> None:
    assert {"sh", "python", "toml", "text"} <= {snippet.language for snippet in SNIPPETS}


def test_code_blocks_use_known_languages() -> None:
    known = {"", "sh", "python", "toml", "json", "text", "yaml", "dockerfile", "diff"}
    assert [snippet.place for snippet in SNIPPETS if snippet.language not in known] == []


@pytest.mark.parametrize("snippet", snippets_in("python"), ids=lambda snippet: snippet.place)
def test_python_snippets_parse(snippet: Snippet) -> None:
    ast.parse(snippet.text)


@pytest.mark.parametrize("snippet", snippets_in("toml"), ids=lambda snippet: snippet.place)
def test_toml_snippets_are_valid(snippet: Snippet, tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(snippet.text, encoding="utf-8")
    if "[[fault]]" in snippet.text:
        assert read_file(file).fault
        return
    has_own_task = ":" in str(tomllib.loads(snippet.text).get("run", {}).get("task", ""))
    resolve(section_models(has_own_task=has_own_task), file=file)


def parse_overrides(words: list[str]) -> list[Override]:
    """Parse an `isles` command line and return its settings."""
    top = click.Context(isles, info_name="isles")
    if words[1:2] in (["--help"], ["--version"]):
        return []
    command = isles.get_command(top, words[1])
    assert command is not None, words[1]
    if "--help" in words:
        return []
    context, rest = top, list(words[2:])
    while isinstance(command, click.Group) and rest and (found := command.get_command(context, rest[0])) is not None:
        command, rest = found, rest[1:]
    context = command.make_context(words[1], rest, parent=top)
    texts = context.params.get("assignments") or ()
    assignments = [from_assignment(text) for text in texts if words[1] != "up" or not parse_worker_overrides([text])]
    return [*flag_overrides(command.params, context.params), *assignments]


def test_documented_commands_are_valid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert run_isles(["keys", "new", "outer", "--role", "outer"]) == 0
    assert run_isles(["invite", "--region", "eu", "--keys", "keys", "--broker", "broker.example.com:7700"]) == 0
    for place, words in commands("sh"):
        if words[0] != "isles":
            continue
        try:
            overrides = parse_overrides(words)
        except click.ClickException as error:
            pytest.fail(f"{place}: {shlex.join(words)}: {error.format_message()}")
        tasks = [one.value for one in overrides if one.key == "run.task"]
        models = section_models(has_own_task=bool(tasks) and tasks[-1] != "gpt") | COMMAND_SETTINGS
        config = resolve(models, flags=[*overrides, HAS_KEYS] if words[1] == "up" else overrides)
        if words[1] == "up":
            check_worker_overrides(config, parse_worker_overrides(words))


def test_documented_kill_patterns_match_one_demo_process() -> None:
    children = launch.commands(RunFolder(Path("runs/demo")), resolve(section_models()), State())
    lines = [" ".join(["isles", *arguments]) for _, arguments in children.values()]
    patterns = [(place, words[words.index("-f") + 1]) for place, words in commands("sh") if words[0] == "pkill"]
    assert patterns
    assert [one for one in patterns if sum(re.search(one[1], line) is not None for line in lines) != 1] == []


def test_documented_make_targets_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z-]+):.*## ", makefile, re.MULTILINE))
    variables = set(re.findall(r"\b([A-Z]+_?[A-Z]+)\b", makefile))
    for place, words in commands("sh"):
        if words[0] == "make":
            names = {word.partition("=")[0] for word in words[1:]}
            assert names <= targets | variables, place


def test_documented_compose_services_exist() -> None:
    compose = (ROOT / "docker-compose.yml").read_text(encoding="utf-8")
    services = set(re.findall(r"^  ([a-z-]+):$", compose, re.MULTILINE))
    for place, words in commands("sh"):
        if words[:2] == ["docker", "compose"]:
            scaled = {words[i + 1].partition("=")[0] for i, word in enumerate(words) if word == "--scale"}
            has_names = words[2] in {"logs", "restart", "stop", "start", "kill", "exec"}
            plain = (
                [word for word in words[3 : [*words, "|"].index("|")] if not word.startswith("-")] if has_names else []
            )
            assert scaled | set(plain[:1]) <= services, place


def strip_layout(text: str) -> str:
    """Strip comments, white space and trailing commas, so that its layout does not matter."""
    return re.sub(r"\s+", "", re.sub(r"  #.*", "", text)).replace(",)", ")")


def test_documented_loop_matches_example() -> None:
    example = strip_layout((ROOT / "examples" / "own_loop.py").read_text(encoding="utf-8"))
    example = re.sub(r"(withLearner\(model,optimizer)(?:,\w+=\w+)*", r"\1", example)  # the docs use the defaults
    [loop] = [one for one in snippets_of(ROOT / "docs" / "guides" / "training-loop.md") if "with Learner(" in one.text]
    parts = loop.text.removeprefix("from isles import Learner\n").split("...")
    assert [part for part in parts if strip_layout(part) not in example] == []


@pytest.mark.parametrize("page", ["README.md", "docs/guides/training-loop.md"])
def test_documented_changes_of_a_loop_match_the_examples(page: str) -> None:
    diffs = [snippet for snippet in snippets_of(ROOT / page) if snippet.language == "diff"]
    for snippet, name in zip(diffs, ("step_loop.py", "epoch_loop.py"), strict=True):
        example = (ROOT / "examples" / name).read_text(encoding="utf-8").replace(", ema=average", "").splitlines()
        kept = [line[1:] for line in snippet.text.splitlines() if not line.startswith("-")]
        assert [line for line in kept if line not in example] == [], snippet.place


def test_documented_task_matches_example() -> None:
    example = (ROOT / "examples" / "minimal_task.py").read_text(encoding="utf-8")
    snippets = snippets_of(ROOT / "docs" / "guides" / "custom-task.md")
    task, scoring = [snippet.text for snippet in snippets if snippet.language == "python"]
    assert scoring in (ROOT / "examples" / "scoring_task.py").read_text(encoding="utf-8")
    assert task in example
