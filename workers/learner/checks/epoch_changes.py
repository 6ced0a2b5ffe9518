"""Refuse a change of the training that would reach only some workers, where each epoch goes to one of them."""

import ast
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer

from isles.proto.errors import ScriptError
from isles.workers.learner.checks.counted_rate import rate_writes
from isles.workers.learner.checks.user_code import find_line
from isles.workers.learner.rates.schedulers import SCHEDULED_KEYS, rate_share

USE_SHARE: Final = "call `loader = learner.share(loader)` before learner.epochs, so that the workers divide each epoch"
REMEDY: Final = f"Compute it from the epoch at the start of each one, as in `if epoch >= 5`, or {USE_SHARE}."


def changing_line_refusal() -> str:
    """Return why the script's source does not suit whole epochs, or an empty string."""
    return (line := find_line(changing_lines)) and (
        f"{line} makes a change that later epochs depend on, but each epoch goes to only one worker. {REMEDY}"
    )


class EpochChanges:
    """Watches for what the source does not show."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._model, self._optimizers = model, optimizers
        self._line = find_line(single_epoch_lines)
        self._settings = self._read_settings()
        self._rates: set[float | None] = set()

    def end_step(self) -> None:
        self._rates.add(rate_share(self._optimizers[0]))

    def end_epoch(self, epoch: int, *, checks_rate: bool) -> None:
        """Raise ScriptError for a change in this epoch that the other workers would miss."""
        rates, self._rates = self._rates, set()
        if checks_rate and len(rates) == 1 and rate_share(self._optimizers[0]) not in rates:
            raise ScriptError(
                f"The script sets the learning rate at the end of epoch {epoch}, but the next epoch goes to another "
                f"worker. {REMEDY}"
            )
        before, self._settings = self._settings, self._read_settings()
        changed = [name for name, one in self._settings.items() if one != before.get(name)]
        if changed and (line := find_line(partial(single_epoch_lines, epoch=epoch))):
            raise ScriptError(
                f"Epoch {epoch} has changed {changed[0]}, and {line} acts in single epochs, each of which goes "
                f"to only one worker. {REMEDY}"
            )

    def _read_settings(self) -> dict[str, object]:
        if not self._line:
            return {}
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        owners = {name or "model": vars(module) for name, module in self._model.named_modules()}
        owners |= {f"param_groups[{number}]": group for number, group in enumerate(groups)}
        return {f"{name}.requires_grad": one.requires_grad for name, one in self._model.named_parameters()} | {
            f"{name}.{key}": repr(value)
            for name, fields in owners.items()
            for key, value in fields.items()
            if isinstance(value, bool | float) and key not in ("training", *SCHEDULED_KEYS)
        }


def single_epoch_lines(tree: ast.AST, epoch: int | None = None) -> list[int]:
    """Return the lines of tests such as `if epoch == 5`, or of those that may pick this `epoch`."""
    lines = []
    for loop, branch in _branches(tree):
        others = {leaf for one in _comparisons(loop, branch.test) for leaf in _leaves(one)} - {ast.unparse(loop.target)}
        may_pick = epoch is None or not all(map(str.isdigit, others)) or {str(epoch), str(epoch + 1)} & others
        if may_pick and _is_single(loop, branch.test):
            lines.append(branch.lineno)
    return lines


def changing_lines(tree: ast.AST) -> list[int]:
    """Return the lines that change a value for later epochs: in only some of them, or from its earlier value."""
    writes = rate_writes(list(ast.walk(tree)))
    found: list[Any] = []
    for loop, branch in _branches(tree):
        inside = [node for statement in branch.body for node in ast.walk(statement)]
        rates, tests = [one for one in writes if one in inside], _comparisons(loop, branch.test)
        if not branch.orelse and (_has(tests, ast.Eq, ast.In) or (rates == writes and _has(tests, ast.Lt, ast.LtE))):
            found += rates
        if _is_single(loop, branch.test):
            other = [node for statement in branch.orelse for node in ast.walk(statement)]
            other += [one for one in ast.walk(loop) if one not in inside]
            read = _texts([one for one in ast.walk(tree) if one not in inside], ast.Load) - _texts(other, ast.Store)
            targets = [target for one in inside for target in _targets(one)]
            stores = [one for target in targets for one in ast.walk(target) if _is_used(one, ast.Store)]
            found += [one for one in stores if isinstance(one, ast.Attribute) or ast.unparse(one) in read]
    for loop in _loops(tree):
        nodes = list(ast.walk(loop))
        scaled = {_targets(one)[0]: one for one in nodes if _scales_its_target(one)}
        fresh = _texts([one for one in nodes if one not in scaled], ast.Store)
        lasting = [target for target, one in scaled.items() if isinstance(target, ast.Name) or one in writes]
        found += [one for one in lasting if ast.unparse(one) not in fresh]
    return [one.lineno for one in found]


def _targets(node: ast.AST) -> list[ast.expr]:
    return node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AugAssign) else []


def _scales_its_target(node: ast.AST) -> bool:
    if isinstance(node, ast.Assign) and isinstance(value := node.value, ast.BinOp):
        operands = map(ast.unparse, (value.left, value.right))
        return isinstance(value.op, ast.Mult | ast.Div) and ast.unparse(node.targets[0]) in operands
    return isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Mult | ast.Div)


def _loops(tree: ast.AST) -> list[ast.For]:
    return [one for one in ast.walk(tree) if isinstance(one, ast.For) and _range_of(one)]


def _range_of(loop: ast.For) -> list[ast.expr]:
    calls = (one for one in ast.walk(loop.iter) if isinstance(one, ast.Call))
    return next((one.args for one in calls if getattr(one.func, "attr", "") == "epochs"), [])


def _branches(tree: ast.AST) -> Iterator[tuple[ast.For, ast.If]]:
    """Yield the `if` statements on the epoch's variable, also in those functions that the module uses."""
    used = {text.rpartition(".")[2] for text in _texts(list(ast.walk(tree)), ast.Load)}
    unused = [one for one in ast.iter_child_nodes(tree) if isinstance(one, ast.FunctionDef) and one.name not in used]
    for loop in _loops(tree):
        skipped = {node for one in unused if loop not in ast.walk(one) for node in ast.walk(one)}
        branches = (one for one in ast.walk(tree) if isinstance(one, ast.If) and one not in skipped)
        yield from ((loop, one) for one in branches if _comparisons(loop, one.test))


def _comparisons(loop: ast.For, test: ast.expr) -> list[ast.Compare]:
    compared = (one for one in ast.walk(test) if isinstance(one, ast.Compare))
    return [one for one in compared if ast.unparse(loop.target) in _leaves(one)]


def _is_single(loop: ast.For, test: ast.expr) -> bool:
    """Return whether a test picks single epochs. Periodic ones validate or save, and no epoch follows the last."""
    last = _leaves(stop := _range_of(loop)[-1])
    if isinstance(stop, ast.Constant) and isinstance(stop.value, int):
        last.add(str(stop.value - 1))
    picks = [one for one in _comparisons(loop, test) if _has([one], ast.Eq, ast.In) and not _has([one], ast.Mod)]
    others = [_leaves(one) - {ast.unparse(loop.target), "1"} for one in picks]
    is_mixed = isinstance(test, ast.BoolOp) and isinstance(test.op, ast.Or) and len(picks) < len(test.values)
    return not is_mixed and any(not (one and one <= last) for one in others)


def _has(trees: Sequence[ast.AST], *kinds: type[ast.AST]) -> bool:
    return any(isinstance(node, kinds) for tree in trees for node in ast.walk(tree))


def _leaves(tree: ast.AST) -> set[str]:
    return {ast.unparse(one) for one in ast.walk(tree) if isinstance(one, ast.Name | ast.Attribute | ast.Constant)}


def _texts(nodes: Sequence[ast.AST], use: type[ast.expr_context]) -> set[str]:
    return {ast.unparse(one) for one in nodes if _is_used(one, use)}


def _is_used(node: ast.AST, use: type[ast.expr_context]) -> bool:
    return isinstance(getattr(node, "ctx", None), use)
