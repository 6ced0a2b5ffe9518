"""Find a sum over this worker's batches of an epoch that is divided by the whole epoch's length.

`len(loader)` follows the worker's share where it is the divisor. A length that was stored earlier cannot.
"""

import ast
from collections.abc import Iterator

from isles.workers.learner.checks.loop_source import (
    SourceLoop,
    assigned,
    below,
    callee,
    iterated,
    parts,
    source_loops,
    with_gradients,
)
from isles.workers.learner.checks.user_code import Fault


def stored_length_faults(tree: ast.AST) -> list[Fault]:
    faults = []
    for loop in (one for one in source_loops(tree) if one.kind == "epochs"):
        for batches, sums in _summing_loops(loop):
            lengths = _whole_lengths(loop, batches)
            for division in _means(loop, batches, sums):
                for length in sorted(lengths.keys() & _factors(division.right)):
                    text = (
                        f"divides a sum over this worker's batches by `{length}`, which covers the whole epoch, so "
                        f"the mean would be too small. Divide by `{lengths[length]}` after the batches, which gives "
                        "this worker's share there."
                    )
                    faults.append(Fault(division.lineno, text))
    return faults


def _summing_loops(loop: SourceLoop) -> Iterator[tuple[ast.For | ast.Assign, set[str]]]:
    """Yield each statement that goes through this worker's batches, with the sums that it leaves."""
    for batches in loop.passes:
        nodes = list(below(batches))
        added = {ast.unparse(one.target) for one in nodes if isinstance(one, ast.AugAssign) and _adds_value(one)}
        calls = (ast.unparse(one.func) for one in nodes if isinstance(one, ast.Call) and callee(one) == "append")
        lists = {one.removesuffix(".append") for one in calls}
        fresh = assigned(batches)
        yield batches, (added - fresh) | {form for name in lists - fresh for form in _sums_of(name)}
    for node in with_gradients(loop.node):
        match node:
            case ast.Assign([target], ast.ListComp(generators=[first])) if iterated(first.iter) & loop.loaders:
                yield node, _sums_of(ast.unparse(target))


def _adds_value(node: ast.AugAssign) -> bool:
    return isinstance(node.op, ast.Add) and not isinstance(node.value, ast.Constant)


def _sums_of(name: str) -> set[str]:
    return {f"sum({name})", f"np.sum({name})"}


def _whole_lengths(loop: SourceLoop, batches: ast.stmt) -> dict[str, str]:
    """Return each expression that has the whole epoch's length, with the one to write instead."""
    assignments = [one for one in loop.scope if isinstance(one, ast.Assign)]
    lengths: dict[str, str] = {}
    live: dict[str, str] = {}
    for loader in loop.loaders:
        live |= {one: one for one in (f"len({loader})", f"len({loader}.dataset)", f"len({loader}.sampler)")}
        calls = [call for one in assignments if ast.unparse(one.targets[0]) == loader for call in below(one)]
        for call in calls:
            if isinstance(call, ast.Call) and callee(call) == "DataLoader" and call.args:
                lengths[f"len({ast.unparse(call.args[0])})"] = f"len({loader}.dataset)"
    for one in assignments:
        name, value = ast.unparse(one.targets[0]), ast.unparse(one.value)
        if one.lineno < batches.lineno and (written := lengths.get(value) or live.get(value)):
            lengths[name] = written
        else:
            lengths.pop(name, None)
    return lengths


def _means(loop: SourceLoop, batches: ast.stmt, sums: set[str]) -> Iterator[ast.BinOp]:
    """Yield the divisions of these sums after the batches, and those of the terms that are added to them."""
    for node in below(batches):
        match node:
            case ast.AugAssign(target, ast.Add(), ast.BinOp(left, ast.Div()) as term) if ast.unparse(target) in sums:
                yield from [] if isinstance(left, ast.Constant) else [term]
    for node in (one for one in below(loop.node) if getattr(one, "lineno", 0) > (batches.end_lineno or 0)):
        match node:
            case ast.Assign(targets, value) if not parts(value) & sums:  # the names may serve an evaluation next
                names = {name for target in targets for name in parts(target)}
                sums = sums - names.union(*map(_sums_of, names))
            case ast.AugAssign(target, ast.Div(), value) if ast.unparse(target) in sums:
                yield ast.copy_location(ast.BinOp(target, ast.Div(), value), node)
            case ast.BinOp(left, ast.Div()) if parts(left) & sums:
                yield node


def _factors(node: ast.expr) -> set[str]:
    match node:
        case ast.BinOp(left, ast.Mult(), right):
            return _factors(left) | _factors(right)
        case ast.Call(ast.Name("float"), [value]):
            return _factors(value)
    return {ast.unparse(node)}
