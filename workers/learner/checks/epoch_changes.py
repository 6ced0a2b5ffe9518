"""Refuse a change of the training that would reach only some workers, where each epoch goes to one of them."""

import ast
from collections.abc import Iterator, Sequence
from typing import Final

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
        if changed := [name for name, one in self._read_settings().items() if one != self._settings.get(name)]:
            raise ScriptError(
                f"Epoch {epoch} has changed {changed[0]}, and {self._line} acts in single epochs, each of which goes "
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


def single_epoch_lines(tree: ast.AST) -> list[int]:
    """Return the lines of tests such as `if epoch == 5`."""
    return [branch.lineno for loop, branch in _branches(tree) if _is_single(loop, branch.test)]


def changing_lines(tree: ast.AST) -> list[int]:
    """Return the lines that change a value for later epochs: in only some of them, or from its earlier value."""
    writes = rate_writes(list(ast.walk(tree)))
    found: list[ast.stmt | ast.expr] = []
    for loop, branch in _branches(tree):
        inside = [node for statement in branch.body for node in ast.walk(statement)]
        rates, tests = [one for one in writes if one in inside], _comparisons(loop, branch.test)
        if not branch.orelse and (_has(tests, ast.Eq, ast.In) or (rates == writes and _has(tests, ast.Lt, ast.LtE))):
            found += rates
        if _is_single(loop, branch.test):
            other = [node for statement in branch.orelse for node in ast.walk(statement)]
            read = _texts([one for one in ast.walk(tree) if one not in inside], ast.Load) - _texts(other, ast.Store)
            stores = [one for one in inside if isinstance(one, ast.expr) and _is_used(one, ast.Store)]
            found += [one for one in stores if isinstance(one, ast.Attribute) or ast.unparse(one) in read]
    for loop in _loops(tree):
        nodes = list(ast.walk(loop))
        scaled = [one for one in nodes if isinstance(one, ast.AugAssign) and isinstance(one.op, ast.Mult | ast.Div)]
        fresh = _texts([one for one in nodes if all(one is not other.target for other in scaled)], ast.Store)
        lasting = [one for one in scaled if isinstance(one.target, ast.Name) or one in writes]
        found += [one for one in lasting if ast.unparse(one.target) not in fresh]
    return [one.lineno for one in found]


def _loops(tree: ast.AST) -> list[ast.For]:
    return [one for one in ast.walk(tree) if isinstance(one, ast.For) and _range_of(one)]


def _range_of(loop: ast.For) -> list[ast.expr]:
    calls = (one for one in ast.walk(loop.iter) if isinstance(one, ast.Call))
    return next((one.args for one in calls if getattr(one.func, "attr", "") == "epochs"), [])


def _branches(tree: ast.AST) -> Iterator[tuple[ast.For, ast.If]]:
    """Yield the `if` statements on the epoch's variable, also in the module's functions."""
    for loop in _loops(tree):
        yield from ((loop, one) for one in ast.walk(tree) if isinstance(one, ast.If) and _comparisons(loop, one.test))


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
    return not _has([test], ast.Or) and any(not (one and one <= last) for one in others)


def _has(trees: Sequence[ast.AST], *kinds: type[ast.AST]) -> bool:
    return any(isinstance(node, kinds) for tree in trees for node in ast.walk(tree))


def _leaves(tree: ast.AST) -> set[str]:
    return {ast.unparse(one) for one in ast.walk(tree) if isinstance(one, ast.Name | ast.Attribute | ast.Constant)}


def _texts(nodes: Sequence[ast.AST], use: type[ast.expr_context]) -> set[str]:
    return {ast.unparse(one) for one in nodes if _is_used(one, use)}


def _is_used(node: ast.AST, use: type[ast.expr_context]) -> bool:
    return isinstance(getattr(node, "ctx", None), use)
