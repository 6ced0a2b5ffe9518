"""Build the manual into site/ with Zensical, from the same Markdown that is read in the repository.

Pages link to files outside docs/, such as examples and the changelog. Zensical has no hooks, so the pages are first
copied to its `docs_dir`. There, each linked file becomes a page under `repository/`, and the site needs no address of a
code host. A link to a missing file or anchor fails the build, and so does a page that the navigation omits.
"""

import posixpath
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
CONFIG: Final = ROOT / "mkdocs.yml"
STAGED: Final = ROOT / "build" / "manual"
"""The `docs_dir` of the configuration."""
OUTSIDE: Final = "repository/"
"""Folder of the site that holds the pages made from files outside docs/."""
LINK: Final = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+(?=(?:#[^)\s]*)?\))")
"""The path of a relative Markdown link, without its anchor."""
TABLE_ROW: Final = re.compile(r"^\|.*\|$", re.MULTILINE)
CODE_SPAN: Final = re.compile(r"`[^`]*`")


def main() -> int:
    """Build the site and return the exit code."""
    pages = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "docs").rglob("*.md"))
    navigation = re.findall(r"\S+\.md$", CONFIG.read_text(encoding="utf-8"), re.MULTILINE)
    if omitted := [page for page in pages if _page_of(page) not in navigation]:
        sys.stderr.write(f"The navigation omits {', '.join(omitted)}. Add each page to `nav` in {CONFIG.name}.\n")
        return 1
    _stage(pages)
    if missing := [page for page in navigation if not (STAGED / page).is_file()]:
        sys.stderr.write(f"There is no page {', '.join(missing)}. Correct `nav` in {CONFIG.name}.\n")
        return 1
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict", "--clean"], cwd=ROOT)


def _stage(pages: list[str]) -> None:
    """Copy docs/, and write a page for each of `pages` and for every file outside docs/ that they lead to."""
    shutil.rmtree(STAGED, ignore_errors=True)
    shutil.copytree(ROOT / "docs", STAGED, ignore=shutil.ignore_patterns("*.md", "*.py", "*.toml", "__pycache__"))
    pending = list(pages)
    while pending:
        source = pending.pop()
        page = STAGED / _page_of(source)
        if page.exists():
            continue
        page.parent.mkdir(parents=True, exist_ok=True)
        if not source.endswith(".md"):
            page.write_text(_listing(source), encoding="utf-8")
            continue
        markdown = (ROOT / source).read_text(encoding="utf-8")
        page.write_text(unescape_bars(_relink(source, markdown)), encoding="utf-8")
        targets = [_resolve(source, link) for link in LINK.findall(markdown)]
        pending += [target for target in targets if not target.startswith("docs/") and (ROOT / target).exists()]


def unescape_bars(markdown: str) -> str:
    """Remove the backslash before a bar in a table's code. GitHub needs it there, but Zensical would show it."""

    def unescape(row: re.Match[str]) -> str:
        return CODE_SPAN.sub(lambda code: code[0].replace("\\|", "|"), row[0])

    return TABLE_ROW.sub(unescape, markdown)


def _relink(source: str, markdown: str) -> str:
    """Point each relative link at the page that shows its target."""
    folder = posixpath.dirname(_page_of(source)) or "."
    return LINK.sub(lambda link: posixpath.relpath(_page_of(_resolve(source, link[0])), folder), markdown)


def _resolve(source: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(source), link))


def _page_of(path: str) -> str:
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return f"{OUTSIDE}{path.removesuffix('.md')}.md"


def _listing(path: str) -> str:
    """Return a page that shows a folder as a list of its files, or a file as a code block."""
    file = ROOT / path
    if file.is_dir():
        text = "".join(f"{child.name}\n" for child in sorted(file.iterdir()) if child.name != "__pycache__")
    else:
        text = file.read_text(encoding="utf-8")
    return f"---\nsearch: {{exclude: true}}\n---\n# `{path}`\n\n`````{file.suffix[1:] or 'text'}\n{text}`````\n"


if __name__ == "__main__":
    sys.exit(main())
