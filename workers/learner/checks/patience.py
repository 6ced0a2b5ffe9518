"""Find a script that counts its patience by `Learner.is_best`.

Workers validate nearly the same weights, and only one of them is told that it has the best. The others would lose their
patience while the run still improves.
"""

import ast

from isles.workers.learner.checks.user_code import find_line


def patience_refusal() -> str:
    """Return why the script may not start a run, or an empty string."""
    return (line := find_line(patience_lines)) and (
        f"{line} counts or lowers a value whenever learner.is_best is false, but that is also so when another worker "
        "has just had the score. Keep the script's own best score for patience, and use is_best only to save."
    )


def patience_lines(tree: ast.AST) -> list[int]:
    results = [one for one in ast.walk(tree) if isinstance(one, ast.Assign) and _is_call(one.value)]
    names = {ast.unparse(target) for one in results for target in one.targets}
    lines = []
    for node in (one for one in ast.walk(tree) if isinstance(one, ast.If | ast.IfExp)):
        is_negated = isinstance(node.test, ast.UnaryOp)
        test = node.test.operand if isinstance(node.test, ast.UnaryOp) else node.test
        if _is_call(test) or ast.unparse(test) in names:
            worse = node.body if is_negated else node.orelse
            if isinstance(worse, ast.BinOp) or (isinstance(worse, list) and ast.AugAssign in map(type, worse)):
                lines.append(node.lineno)
    return lines


def _is_call(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "is_best"
