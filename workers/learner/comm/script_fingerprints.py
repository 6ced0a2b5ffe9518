"""Describe a script's learning rate, RoPE, chat template and adapters for `check_script`, by their effect."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.run.script_differences import RATE, ROPE, TEMPLATE
from isles.workers.learner.comm.fingerprints import ADALORA, find_tokenizer, short_digest
from isles.workers.learner.tensors.inspection import has_memory
from isles.workers.learner.tensors.local_tensors import find_local_tensors

CHAT: Final = [{"role": role, "content": "Text"} for role in ("system", "user", "assistant", "user", "assistant")]
WITHOUT_DATE: Final = "{% macro strftime_now(format) %}{{ format }}{% endmacro %}"
"""Put before a template, so that it renders alike on every day."""


def script_fingerprints(
    model: nn.Module, optimizers: Sequence[Optimizer], local_tensors: Sequence[str], tokenizer: Any
) -> dict[str, str]:
    """Return the values that can be seen. Without `tokenizer`, one that the model holds is used."""
    local = set(map(id, find_local_tensors(model, local_tensors)))
    found = {
        RATE: _range(_rates(optimizers, local)),
        ROPE: _range(_wavelengths(model)),
        TEMPLATE: _template(find_tokenizer(tokenizer, *model.modules())),
    }
    return {key: value for key, value in found.items() if value} | ({ADALORA: ""} if _prunes(model, local) else {})


def _prunes(model: nn.Module, local: set[int]) -> bool:
    """Return whether the model has one of peft's AdaLoRA adapters that is shared, and is to lose ranks."""
    tables = [table for one in model.modules() if isinstance(table := vars(one).get("peft_config"), Mapping)]
    configs = [one for table in tables for one in table.values() if getattr(one, "peft_type", None) == "ADALORA"]
    scores = (one for name, one in model.named_parameters() if "lora_E" in name and one.requires_grad)
    return any(one.init_r > one.target_r for one in configs) and not local.issuperset(map(id, scores))


def _range(values: Iterable[float]) -> str:
    texts = [f"{value:.4g}" for value in sorted(value for value in values if 0 < value < math.inf)]
    return " to ".join(dict.fromkeys(texts[:1] + texts[-1:]))


def _rates(optimizers: Sequence[Optimizer], local: set[int]) -> Iterator[float]:
    """Yield the declared rates of the shared parameters. After a step, `lr` may be any point of a schedule."""
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            unused = None if getattr(optimizer, "state", None) else group.get("lr")
            rate: Any = group.get("max_lr", group.get("initial_lr", unused))
            is_number = isinstance(rate, int | float) or (isinstance(rate, Tensor) and rate.numel() == 1)
            if is_number and not local.issuperset(map(id, group["params"])):
                yield float(rate)


def _wavelengths(model: nn.Module) -> Iterator[float]:
    """Yield the geometric mean, in tokens, of each table of frequencies as transformers names them."""
    buffers = dict(model.named_buffers(remove_duplicate=False))
    for name, table in buffers.items():
        may_follow_input = name.removesuffix("inv_freq") + "original_inv_freq" in buffers
        if name.endswith("inv_freq") and not may_follow_input and has_memory(table):
            values = table.cpu().double()
            if values.ndim and bool((values.diff() <= 0).all()):  # random frequencies may differ until the join
                yield float(math.tau / values[values > 0].log().mean().exp())


def _template(tokenizer: Any) -> str:
    texts = []
    for chat in (CHAT, CHAT[1:]) if getattr(tokenizer, "chat_template", None) else ():
        with suppress(Exception):  # a template may raise anything, as some do for a system message
            template = WITHOUT_DATE + tokenizer.get_chat_template()
            texts.append(str(tokenizer.apply_chat_template(chat, tokenize=False, chat_template=template)))
    return f"digest {short_digest(texts)}" if texts else ""
