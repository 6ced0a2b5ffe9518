"""Find a rate that a script sets by a counter of its own, inside `steps` or `epochs`.

The counter sees only this worker's steps, so a drop at a late count never comes, and no look at the rate could tell.
"""

import ast

from isles.workers.learner.checks.user_code import find_line
from isles.workers.learner.rates.script_rates import OWN_STEPS


def counted_rate_refusal() -> str:
    """Return why the script may not start a run, or an empty string."""
    return (line := find_line(counted_rate_lines)) and (
        f"{line} sets the learning rate by a counter that sees only this worker's steps. Replace the counter's `+= 1` "
        f"with `= learner.step_number`. If that is meant, pass scheduler_steps={OWN_STEPS!r} to Learner."
    )


def counted_rate_lines(tree: ast.AST) -> list[int]:
    lines = []
    for loop in (one for one in ast.walk(tree) if isinstance(one, ast.For)):
        kinds = {getattr(one.func, "attr", "") for one in ast.walk(loop.iter) if isinstance(one, ast.Call)}
        nodes = list(ast.walk(loop)) if kinds & {"steps", "epochs"} else []
        passes = [one for one in nodes if isinstance(one, ast.For) and (one is not loop or "steps" in kinds)]
        raised = [one.target for inner in passes for one in inner.body if isinstance(one, ast.AugAssign)]
        counters = set(map(ast.unparse, raised)) - {
            ast.unparse(one) for one in nodes if isinstance(getattr(one, "ctx", None), ast.Store) and one not in raised
        }
        writes = rate_writes(nodes)
        for node in (*writes, *(one for one in nodes if isinstance(one, ast.If))):
            cause = node.test if isinstance(node, ast.If) else node.value
            if counters & set(map(ast.unparse, ast.walk(cause))):
                lines += [one.lineno for one in writes if one in ast.walk(node)]
    return lines


def rate_writes(nodes: list[ast.AST]) -> list[ast.Assign | ast.AugAssign]:
    """Return those of the nodes that set the learning rate of a parameter group."""
    groups = {ast.unparse(one.target) for one in nodes if isinstance(one, ast.For) and _has_groups(one.iter)}
    return [one for one in nodes if isinstance(one, ast.Assign | ast.AugAssign) and _sets_rate(one, groups)]


def _sets_rate(node: ast.Assign | ast.AugAssign, groups: set[str]) -> bool:
    target = node.targets[0] if isinstance(node, ast.Assign) else node.target
    owner, _, key = ast.unparse(target).rpartition("[")
    return key == "'lr']" and (owner in groups or _has_groups(target))


def _has_groups(node: ast.AST) -> bool:
    return "param_groups" in ast.unparse(node)
