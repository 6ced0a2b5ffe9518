"""Lay out micro-batches for a transformers causal language model."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from isles.workers.learner.private_names import is_fake
from isles.workers.trainer.models.causal_loss import Abilities, CausalLoss, MicroBatch
from isles.workers.trainer.models.expert_adapters import extend_grouped_products
from isles.workers.trainer.models.packing import LENGTHS_ARGUMENT, enable_packed_attention
from isles.workers.trainer.tasks.configured import Batch, select_rows
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, group_by_length, pack
lazy from isles.workers.learner.private_names import ALL_ATTENTION_FUNCTIONS


class _HiddenLengths:
    """The lengths of a row's examples. torch would compile again for each size of a tuple that is only passed on."""

    def __init__(self, values: Sequence[int]) -> None:
        self.values = values


@cache
def leave_packed_attention_uncompiled() -> None:
    """It calls a fused kernel for each example of a row, so compiled code would depend on their number and lengths."""
    enable_packed_attention()
    attend = ALL_ATTENTION_FUNCTIONS["sdpa"]

    def revealed(*inputs: Any, **options: Any) -> Any:
        return attend(*inputs, **options | {LENGTHS_ARGUMENT: options[LENGTHS_ARGUMENT].values})

    uncompiled = torch.compiler.disable(revealed)  # type: ignore[no-untyped-call]

    def choose(*inputs: Any, **options: Any) -> Any:
        is_hidden = isinstance(options.get(LENGTHS_ARGUMENT), _HiddenLengths)
        return (uncompiled if is_hidden else attend)(*inputs, **options)

    ALL_ATTENTION_FUNCTIONS["sdpa"] = choose


class CausalStep:
    """Finds out which shortcuts a model allows, and lays out its inputs for them."""

    def __init__(self) -> None:
        self._abilities: WeakKeyDictionary[nn.Module, Abilities] = WeakKeyDictionary()

    def abilities(self, model: Any) -> Abilities:
        """Probe the model once. A model on fake tensors has no values, and is assumed to allow all shortcuts."""
        if is_fake(next(model.parameters())):
            return Abilities()
        if model not in self._abilities:
            self._abilities[model] = CausalLoss(model, Abilities()).probe()
        return self._abilities[model]

    def micro_batches(self, model: nn.Module, batch: Batch, limit: MicroBatchLimit) -> list[MicroBatch]:
        """Pack the examples into rows if the model allows it; otherwise group them by length."""
        abilities, lengths = self.abilities(model), batch["attention_mask"].sum(dim=1).tolist()
        is_packed = abilities.packing and min(lengths) < max(lengths)
        pieces = []
        for rows in (pack if is_packed else group_by_length)(lengths, limit):
            if is_packed and len(rows) > 1:
                examples = [
                    (batch["input_ids"][row, : lengths[row]], batch["labels"][row, : lengths[row]]) for row in rows
                ]
                pieces.append(MicroBatch.packed(examples))
            else:
                pieces.append(MicroBatch.padded(select_rows(batch, rows), has_mask=not abilities.unmasked_padding))
        return pieces

    def prepare(self, model: Any, batch: Mapping[str, Tensor] | MicroBatch, *, is_compiled: bool) -> MicroBatch:
        """Return a batch in the form that a real, fake or compiled model needs."""
        abilities = self.abilities(model)
        if not isinstance(batch, MicroBatch):
            batch = MicroBatch.padded(batch, has_mask=not abilities.unmasked_padding)
        if is_fake(next(model.parameters())):  # transformers cannot see in fake positions that no mask is needed
            extend_grouped_products()
            batch = replace(batch, inputs={LENGTHS_ARGUMENT: (batch.labels.shape[1],), **batch.inputs})
        elif is_compiled and (lengths := batch.inputs.get(LENGTHS_ARGUMENT)):
            batch = replace(batch, inputs={**batch.inputs, LENGTHS_ARGUMENT: _HiddenLengths(lengths)})
        return batch
