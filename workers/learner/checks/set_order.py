"""Find where a user's code takes the order of a set, which for strings depends on the process's hash seed.

`list(set(labels))` numbers the classes differently in each process. isles gives the processes that it starts one seed.
Those that are started by hand need it only if their code has such a line, so only they are compared.
"""

import ast
import zlib
from collections.abc import Iterator
from typing import Final

ORDERING_CALLS: Final = ("list", "tuple", "enumerate", "zip", "iter", "map", "join", "extend", "fromkeys")
ORDER_FREE_CALLS: Final = ("sorted", "sort", "unique", "set", "frozenset", "len", "min", "max", "sum", "any", "all")


def set_order() -> int:
    """Return a number that is equal in processes that order their sets alike."""
    return zlib.crc32(" ".join({str(number) for number in range(64)}).encode())


def ordering_lines(tree: ast.AST) -> list[int]:
    """Return the lines that put a set in order, either directly or by a name that the source assigns one to."""
    names = {
        ast.unparse(target)
        for node in ast.walk(tree)
        if isinstance(node, ast.Assign | ast.AnnAssign) and _is_set(node.value, set())
        for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
    }
    return sorted({one.lineno for one in _ordered(tree) if _is_set(one, names)})


def _ordered(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions that are iterated, except where the order is given up again."""
    if isinstance(node, ast.Set | ast.SetComp) or _called(node) in ORDER_FREE_CALLS:
        return
    if isinstance(node, ast.For | ast.comprehension):
        yield node.iter
    elif isinstance(node, ast.Starred):
        yield node.value
    elif isinstance(node, ast.Call) and _called(node) in ORDERING_CALLS:
        yield from node.args
    for child in ast.iter_child_nodes(node):
        yield from _ordered(child)


def _is_set(node: ast.AST | None, names: set[str]) -> bool:
    if isinstance(node, ast.BinOp):
        return _is_set(node.left, names) or _is_set(node.right, names)
    if isinstance(node, ast.Name | ast.Attribute):
        return ast.unparse(node) in names
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):  # such as `union`
        return hasattr(set, node.func.attr) and _is_set(node.func.value, names)
    return isinstance(node, ast.Set | ast.SetComp) or _called(node) in ("set", "frozenset")


def _called(node: ast.AST | None) -> str:
    function = node.func if isinstance(node, ast.Call) else None
    return str(getattr(function, "id", None) or getattr(function, "attr", ""))
