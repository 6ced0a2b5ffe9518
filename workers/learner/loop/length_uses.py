"""Tell from the script's source what it does with a loader's length.

A mean needs the number of this worker's batches, and a position in the run needs the whole epoch's.
"""

import ast
from collections import defaultdict
from functools import cache

from isles.workers.learner.checks.user_code import running_lines

_KINDS = {ast.Div: "divisor", ast.Mult: "factor", ast.Compare: "comparison"}


def length_uses(attribute: str = "") -> set[str]:
    """Return how the script's present line uses `len(x)`, or `len(x.attribute)`. Any other use is an empty string."""
    _, tree, line = next(running_lines(), (None, None, 0))
    return set() if tree is None else _uses(tree)[line, attribute]


@cache
def _uses(tree: ast.AST) -> dict[tuple[int, str], set[str]]:
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
    uses = defaultdict(set)
    for node, parent in parents.items():
        if _is_call(parent, "len") and isinstance(node, ast.expr) and node is not parent.func:  # type: ignore[attr-defined]
            attribute = getattr(node, "attr", "")
            uses[node.lineno, attribute if attribute in ("dataset", "sampler") else ""].add(_kind(parent, parents))
        elif isinstance(node, ast.Attribute):
            uses[node.lineno, node.attr].add("")
    return uses


def _kind(node: ast.AST, parents: dict[ast.AST, ast.AST]) -> str:
    """Return the innermost operation that a length goes into, apart from casts and offsets."""
    parent = parents[node]
    operation = getattr(parent, "op", parent)
    if _is_call(parent, "float") or isinstance(operation, ast.Add | ast.Sub):
        return _kind(parent, parents) if isinstance(parent, ast.expr) else ""
    is_dividend = isinstance(operation, ast.Div) and node is getattr(parent, "left", None)
    return "factor" if is_dividend or isinstance(operation, ast.FloorDiv) else _KINDS.get(type(operation), "")


def _is_call(node: ast.AST, name: str) -> bool:
    return isinstance(node, ast.Call) and getattr(node.func, "id", "") == name
