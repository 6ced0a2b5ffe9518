"""Search the project's source. Parsing all of it takes seconds, so a search skips the files that cannot match."""

import ast
import re


def nodes_of(text, containing=""):
    """List the syntax nodes of a program, or none if its text has no match of the pattern `containing`."""
    return list(ast.walk(ast.parse(text))) if re.search(containing, text) else []


def nodes_by_file(paths, containing=""):
    """Yield each path with `nodes_of` its text. Kept trees would slow down the garbage collector."""
    for path in paths:
        yield path, nodes_of(path.read_text(encoding="utf-8"), containing)
