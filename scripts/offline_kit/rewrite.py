"""Rewrite a module of Python 3.15 in the syntax of 3.12. Its lazy imports stay lazy."""

import ast
from typing import Final

PRELUDE: Final = """
def __getattr__(name, _statements={statements!r}):
    if name not in globals():
        if name not in _statements:
            raise AttributeError(f"module {{__name__!r}} has no attribute {{name!r}}")
        exec(_statements[name], globals())
    return globals()[name]

_resolve_lazy = __getattr__
"""

type Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


def for_python_3_12(source: str) -> str:
    tree = ast.parse(source)
    statements: dict[str, str] = {}
    for node in [*tree.body]:
        if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy:
            tree.body.remove(node)
            for alias in node.names:
                name = alias.asname or alias.name.partition(".")[0]
                origin = f"from {node.module} " if isinstance(node, ast.ImportFrom) else ""
                statements[name] = f"{statements.get(name, '')}{origin}import {ast.unparse(alias)}\n"
    _LazyNames(set(statements)).visit(tree)
    for part in ast.walk(tree):
        match part:
            case ast.Call(ast.Name("map") as function, keywords=[ast.keyword("strict")]):
                function.id = "stand_in_map"
            case ast.ImportFrom("compression"):
                part.module = "backports"
            case ast.Attribute(ast.Attribute(library, "foreach"), name):  # such a machine's torch is older too
                part.value, part.attr = library, f"_foreach_{name}"
            case ast.Name("frozendict" | "sentinel"):
                part.id = f"stand_in_{part.id}"
            case ast.Compare(
                ast.Attribute(attr="version_info"), [ast.GtE()], [ast.Tuple([_, ast.Constant(15) as minor])]
            ):
                minor.value = 12
    prelude = "from __future__ import annotations" + (PRELUDE.format(statements=statements) if statements else "")
    start = 0 if ast.get_docstring(tree) is None else 1
    tree.body[start:start] = ast.parse(prelude).body
    return ast.unparse(tree) + "\n"


class _LazyNames(ast.NodeTransformer):
    """Replaces each use of a lazily imported name with a call that imports it."""

    def __init__(self, names: set[str]) -> None:
        self._names = names

    def visit_Name(self, node: ast.Name) -> ast.expr:
        if node.id in self._names and isinstance(node.ctx, ast.Load):
            return ast.Call(ast.Name("_resolve_lazy"), [ast.Constant(node.id)])
        return node

    def _visit_function(self, node: Function) -> ast.AST:
        local = {one.id for one in ast.walk(node) if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)}
        local |= {one.arg for one in ast.walk(node.args) if isinstance(one, ast.arg)}
        return _LazyNames(self._names - local).generic_visit(node)

    visit_FunctionDef = visit_AsyncFunctionDef = visit_Lambda = _visit_function  # noqa: N815 - the names of `ast`
