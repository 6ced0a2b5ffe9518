"""Find a rate or a save that follows `enumerate(loader)`, which counts only this worker's batches of a shared epoch."""

import ast
from collections.abc import Iterator
from functools import partial
from typing import Final

from isles.workers.learner.checks.counted_rate import rate_writes
from isles.workers.learner.checks.loop_source import callee, parts
from isles.workers.learner.checks.rate_watch import INDEX_REMEDY
from isles.workers.learner.checks.user_code import find_line, running_lines

INDEXED_RATE: Final = f"sets the learning rate by an index that counts only this worker's batches. {INDEX_REMEDY}"


def own_index_refusal(*, checks_rate: bool) -> str:
    """Return why the script may not start a run, or an empty string."""
    if checks_rate and (line := find_line(indexed_rate_lines)):
        return f"{line} {INDEXED_RATE}"
    return (line := find_line(last_batch_save_lines)) and (
        f"{line} saves at the loader's last batch, but the index counts only this worker's batches, and may never "
        "get there. Save after the loop over the batches, where the last epoch has the run's final weights."
    )


def drawing_loop_refusal() -> str:
    """Return the same for the loop that is drawing a batch now, which may know the loader by another name."""
    for path, tree, line in running_lines():
        for loop in ast.walk(tree):
            match loop:
                case ast.For(target=ast.Tuple([index, _]), iter=ast.Call(ast.Name("enumerate")) as call):
                    if loop.lineno <= line <= (call.end_lineno or 0):
                        indices = _derived(loop, {ast.unparse(index)})
                        if _rate_lines(loop, indices) or find_line(partial(_called_rate_lines, loop, indices)):
                            return f"The loop at {path}:{loop.lineno} {INDEXED_RATE}"
    return ""


def indexed_rate_lines(tree: ast.AST) -> list[int]:
    return [
        line
        for loop, indices, _ in _enumerations(tree)
        for line in _rate_lines(loop, indices) + _called_rate_lines(loop, indices, tree)
    ]


def _called_rate_lines(loop: ast.For, indices: set[str], tree: ast.AST) -> list[int]:
    """Return the lines at which a module's functions set the rate by an index that the loop passes."""
    functions = {one.name: one for one in ast.walk(tree) if isinstance(one, ast.FunctionDef)}
    lines = []
    for call in ast.walk(loop):
        if isinstance(call, ast.Call) and (function := functions.get(callee(call))):
            given = [*zip((one.arg for one in function.args.args if one.arg != "self"), call.args, strict=False)]
            given += [(one.arg or "", one.value) for one in call.keywords]
            lines += _rate_lines(function, {name for name, value in given if parts(value) & indices})
    return lines


def _rate_lines(scope: ast.AST, indices: set[str]) -> list[int]:
    indices = _derived(scope, indices)
    return [one.lineno for one in rate_writes(list(ast.walk(scope))) if parts(one.value) & indices]


def last_batch_save_lines(tree: ast.AST) -> list[int]:
    return [
        branch.lineno
        for loop, indices, lengths in _enumerations(tree)
        for branch in ast.walk(loop)
        if isinstance(branch, ast.If) and "step" not in map(callee, ast.walk(branch))  # which ends an accumulation
        if any(callee(one) == "state_dict" or "save" in callee(one) for one in ast.walk(branch))
        for test in ast.walk(branch.test)
        if isinstance(test, ast.Compare) and isinstance(test.ops[0], ast.Eq | ast.GtE)
        if parts(test) & indices and parts(test) & lengths and "%" not in ast.unparse(test)
    ]


def _enumerations(tree: ast.AST) -> Iterator[tuple[ast.For, set[str], set[str]]]:
    """Yield each such loop, with the expressions that follow from its index, and those from the loader's length."""
    nodes = list(ast.walk(tree))
    shares = [one for one in nodes if isinstance(one, ast.Assign) and callee(one.value) == "share"]
    loaders = {ast.unparse(one.targets[0]) for one in shares}
    for loop in nodes:
        match loop:
            case ast.For(target=ast.Tuple([index, _]), iter=ast.Call(ast.Name("enumerate"))):
                if parts(loop.iter) & loaders:
                    lengths = _derived(tree, {f"len({one})" for one in loaders})
                    yield loop, _derived(loop, {ast.unparse(index)}), lengths


def _derived(scope: ast.AST, known: set[str]) -> set[str]:
    for node in sorted((one for one in ast.walk(scope) if isinstance(one, ast.Assign)), key=lambda one: one.lineno):
        if parts(node.value) & known:
            known |= set(map(ast.unparse, node.targets))
    return known
