"""MkDocs hooks that make the same Markdown work in the repository and on the site.

Pages link to files outside docs/, such as examples and the changelog. Each of those becomes a page under `repository/`,
so the site needs no address of a code host. A link to a missing file is left alone, and fails the strict build.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).resolve().parents[1]
OUTSIDE: Final = "repository/"
"""Folder of the site that holds the pages made from files outside docs/."""
LINK: Final = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+(?=(?:#[^)\s]*)?\))")
"""The path of a relative Markdown link, without its anchor."""


def on_config(config: MkDocsConfig) -> None:
    """Give headings the anchors that GitHub gives them."""
    config.mdx_configs["toc"]["slugify"] = lambda text, dash: re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", dash)


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add a page for each linked file outside docs/, including those that the added pages link to."""
    pending = [f"docs/{file.src_uri}" for file in files.documentation_pages()]
    while pending:
        source = pending.pop()
        for link in LINK.findall((ROOT / source).read_text(encoding="utf-8")):
            target = _resolve(source, link)
            if target.startswith("docs/") or not (ROOT / target).exists() or _page_of(target) in files.src_uris:
                continue
            files.append(File.generated(config, _page_of(target), content=_render(target)))
            if target.endswith(".md"):
                pending.append(target)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point each relative link at the page that shows its target."""
    uri = page.file.src_uri
    source = uri.removeprefix(OUTSIDE) if uri.startswith(OUTSIDE) else f"docs/{uri}"
    if not (ROOT / source).is_file():  # a listing of code has no links
        return markdown
    folder = posixpath.dirname(uri) or "."
    return LINK.sub(lambda link: posixpath.relpath(_page_of(_resolve(source, link[0])), folder), markdown)


def _resolve(source: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(source), link))


def _page_of(path: str) -> str:
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return f"{OUTSIDE}{path.removesuffix('.md')}.md"


def _render(path: str) -> str:
    """Return Markdown as it is, a folder as a list of its files, and any other file as a code block."""
    file = ROOT / path
    if file.suffix == ".md":
        return file.read_text(encoding="utf-8")
    if file.is_dir():
        text = "".join(f"{one.name}\n" for one in sorted(file.iterdir()) if one.name != "__pycache__")
    else:
        text = file.read_text(encoding="utf-8")
    return f"---\nsearch: {{exclude: true}}\n---\n# `{path}`\n\n`````{file.suffix[1:] or 'text'}\n{text}`````\n"
