"""Find the loops over `Learner.steps` and `Learner.epochs` in a module's source, and the passes in them."""

import ast
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

_SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef


@dataclass(frozen=True)
class SourceLoop:
    """A `for` statement over one of them."""

    node: ast.For
    learner: str
    """The expression of the `Learner`."""
    kind: str
    scope: list[ast.AST]
    """The nodes of the function that holds the loop."""

    @property
    def loaders(self) -> set[str]:
        """The names that the function gives to the result of `share`."""
        shares = (one for one in self.scope if isinstance(one, ast.Assign) and "share" in map(callee, below(one)))
        return {ast.unparse(one.targets[0]) for one in shares}

    @property
    def passes(self) -> list[ast.For]:
        """The loops of whose turns a worker gets only some. An evaluation of a shared loader gets all batches."""
        if self.kind == "steps":
            return [self.node]
        inner = [one for one in with_gradients(self.node) if isinstance(one, ast.For)]
        wrapped = derived([one for one in self.scope if isinstance(one, ast.Assign)], self.loaders)
        return [one for one in inner if iterated(one.iter) & wrapped]


def source_loops(tree: ast.AST) -> Iterator[SourceLoop]:
    for holder in (one for one in ast.walk(tree) if one is tree or isinstance(one, _SCOPES)):
        scope = list(below(holder))
        for loop in (one for one in scope if isinstance(one, ast.For)):
            for call in ast.walk(loop.iter):
                match call:
                    case ast.Call(ast.Attribute(learner, "steps" | "epochs" as kind)):
                        yield SourceLoop(loop, ast.unparse(learner), kind, scope)


def below(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes in a node, in the order of the source, without those of the functions that it defines."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, _SCOPES):
            yield child
            yield from below(child)


def with_gradients(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes `below` a node that are in no block of `no_grad` or `inference_mode`."""
    for child in ast.iter_child_nodes(node):
        modes = {callee(one.context_expr) for one in child.items} if isinstance(child, ast.With) else set()
        if not (isinstance(child, _SCOPES) or modes & {"no_grad", "inference_mode"}):
            yield child
            yield from with_gradients(child)


def iterated(node: ast.AST) -> set[str]:
    """Return an iterable, and those that it wraps, as `enumerate`, `zip` and `tqdm` do."""
    wrapped = node.args if isinstance(node, ast.Call) and callee(node) not in ("len", "range") else []
    return {ast.unparse(node)}.union(*map(iterated, wrapped))


def derived(assignments: Iterable[ast.Assign], iterables: set[str]) -> set[str]:
    """Add the names that are assigned a wrapper of one of these iterables."""
    for one in assignments:
        if iterated(one.value) & iterables:
            iterables = iterables | set(map(ast.unparse, one.targets))
    return iterables


def assigned(node: ast.AST) -> set[str]:
    """Return what is given a new value below a node, other than by an operator such as `+=`."""
    nodes = list(below(node))
    updated = {one.target for one in nodes if isinstance(one, ast.AugAssign)}
    stores = (one for one in nodes if isinstance(getattr(one, "ctx", None), ast.Store))
    return {ast.unparse(one) for one in stores if one not in updated}


def parts(node: ast.AST) -> set[str]:
    return {ast.unparse(one) for one in ast.walk(node) if isinstance(one, ast.expr)}


def callee(node: ast.AST) -> str:
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""
