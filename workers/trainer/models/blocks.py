"""Split a model into blocks, such as transformer layers, of which a device needs only one at a time."""

from collections import Counter
from collections.abc import Callable, Iterator

from torch import Tensor, nn


def find_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the members of the outermost ModuleLists and Sequentials that have parameters and share none."""
    uses = _count_uses(model)

    def visit(parent: nn.Module) -> Iterator[nn.Module]:
        for child in parent.children():
            is_callable = type(child).forward is not nn.Module.forward
            if not (isinstance(parent, nn.ModuleList | nn.Sequential) and is_callable):
                yield from visit(child)
            elif (own := _count_uses(child)) and all(uses[key] == count for key, count in own.items()):
                yield child

    return list(visit(model))


def _count_uses(module: nn.Module) -> Counter[int]:
    return Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))


def offload_blocks(model: nn.Module, to_device: Callable[[Tensor], Tensor]) -> None:
    """Move a model to a device for inference, but each block's parameters only while that block runs."""
    first = next(model.parameters())  # stays on the device, because tasks send their batches to where it is
    offloaded: set[int] = set()
    for block in find_blocks(model):
        parameters = [parameter for parameter in block.parameters() if parameter is not first]
        offloaded.update(map(id, parameters))
        _load_on_call(block, parameters, to_device)
    for tensor in (*model.parameters(), *model.buffers()):
        if id(tensor) not in offloaded:
            tensor.data = to_device(tensor.data)
    for parameter in model.parameters():
        if scales := getattr(parameter, "quant_state", None):  # of a 4-bit weight; small enough to stay on the device
            scales.to(first.device)


def _load_on_call(block: nn.Module, parameters: list[nn.Parameter], to_device: Callable[[Tensor], Tensor]) -> None:
    on_host = [(parameter, parameter.data) for parameter in parameters]

    def load(*_: object) -> None:
        for parameter, values in on_host:
            parameter.data = to_device(values)

    def unload(*_: object) -> None:
        for parameter, values in on_host:
            parameter.data = values

    block.register_forward_pre_hook(load, prepend=True)
    block.register_forward_hook(unload, always_call=True)
