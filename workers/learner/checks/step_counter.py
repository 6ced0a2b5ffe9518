"""Find a counter of one worker's steps that ends the training or names a file, inside `steps` or `epochs`.

Each worker would count up to the limit, and give another model the same name.
"""

import ast
from collections.abc import Iterator

from isles.workers.learner.checks.loop_source import SourceLoop, assigned, below, callee, parts, source_loops
from isles.workers.learner.checks.user_code import Fault


def step_counter_faults(tree: ast.AST) -> list[Fault]:
    faults = []
    for loop in source_loops(tree):
        for count in (one for passes in loop.passes for one in _counts(passes.body)):
            if (name := ast.unparse(count.target)) in assigned(loop.node):
                continue
            uses = [(line, "sets a limit") for line in _limit_lines(loop, loop.node.body, name)]
            uses += [(line, "names a file") for line in _file_lines(loop, name)]
            for line, use in uses:
                text = (
                    f"{use} by `{name}`, which counts only this worker's steps. Replace line {count.lineno} with "
                    f"`{name} = {loop.learner}.step_number`. If this worker's steps are meant, use "
                    f"{loop.learner}.num_steps."
                )
                faults.append(Fault(line, text))
    return faults


def _counts(body: list[ast.stmt]) -> Iterator[ast.AugAssign]:
    """Yield each `+= 1` that runs in every pass, or in every one that ends an accumulation of gradients."""
    for node in body:
        match node:
            case ast.AugAssign(op=ast.Add(), value=ast.Constant(1)):
                yield node
            case ast.With() | ast.Try():
                yield from _counts(node.body)
            case ast.If() if _ends_accumulation(node):
                yield from _counts(node.body)


def _ends_accumulation(branch: ast.If) -> bool:
    has_step = any(callee(one) == "step" for node in branch.body for one in ast.walk(node))
    is_periodic = any(isinstance(one, ast.Mod) for one in ast.walk(branch.test))
    return (has_step and is_periodic) or ast.unparse(branch.test).endswith(".sync_gradients")  # Accelerate's


def _limit_lines(loop: SourceLoop, body: list[ast.stmt], name: str) -> Iterator[int]:
    for node in body:
        if isinstance(node, ast.If) and _is_limit(node.test, name) and any(map(_ends_loop, node.body)):
            yield node.lineno
        if isinstance(node, ast.If | ast.With | ast.Try) or node in loop.passes:
            yield from _limit_lines(loop, [*getattr(node, "body", ()), *getattr(node, "orelse", ())], name)


def _is_limit(test: ast.expr, name: str) -> bool:
    """Return whether the count alone can make a test true. In `count > 10 and loss > 9`, it only delays a check."""
    match test:
        case ast.BoolOp(ast.Or(), values):
            return any(_is_limit(one, name) for one in values)
        case ast.BoolOp(ast.And(), values):
            return any(_is_limit(one, name) and _variables(test) <= _variables(one) for one in values)
        case ast.Compare(left, [ast.GtE() | ast.Gt() | ast.Eq()], _) | ast.Compare(_, [ast.LtE() | ast.Lt()], [left]):
            return ast.unparse(left) in (name, f"{name} + 1")
    return False


def _variables(node: ast.AST) -> set[str]:
    return {ast.unparse(one) for one in ast.walk(node) if isinstance(one, ast.Name | ast.Attribute)}


def _ends_loop(node: ast.stmt) -> bool:
    is_call = isinstance(node, ast.Expr) and callee(node.value) in ("finish", "exit")
    return is_call or isinstance(node, ast.Break | ast.Return)


def _file_lines(loop: SourceLoop, name: str) -> Iterator[int]:
    """Follow the count through texts, in the order of the source, to a call that writes a file."""
    texts: set[str] = set()

    def has_count(node: ast.AST) -> bool:
        if isinstance(node, ast.Dict) or f"{loop.learner}.name" in parts(node):  # a content, or a file of one worker
            return False
        if ast.unparse(node) in texts or (_formats(node) and name in parts(node)):
            return True
        return any(map(has_count, ast.iter_child_nodes(node)))

    for node in below(loop.node):
        if isinstance(node, ast.Assign):
            targets = set(map(ast.unparse, node.targets))
            is_path = (
                not isinstance(node.value, ast.Call) or _formats(node.value) or callee(node.value) in ("join", "Path")
            )
            texts = texts | targets if is_path and has_count(node.value) else texts - targets
        elif isinstance(node, ast.Call) and any(map(has_count, _paths(node))):
            yield node.lineno


def _formats(node: ast.AST) -> bool:
    match node:
        case ast.JoinedStr() | ast.BinOp(ast.Constant(str()), ast.Mod()):
            return True
    return callee(node) in ("format", "str")


def _paths(call: ast.Call) -> list[ast.expr]:
    """Return the expressions among which a call that creates a file or folder has its path."""
    if "save" in (name := callee(call)) or name in ("makedirs", "imwrite"):
        return [*call.args, *(one.value for one in call.keywords)]
    if name in ("mkdir", "write_text", "write_bytes"):
        return [call.func, *call.args[: name == "mkdir"]]
    return call.args[:1] if name == "open" else []
