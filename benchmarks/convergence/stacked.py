"""Compute the gradients of all learners' built-in GPTs in one pass. That saves most of a tiny model's time."""

from collections.abc import Mapping

import torch
from torch import Tensor
from torch.nn import functional

from benchmarks.convergence.fleet import NORM_FLOOR, Fleet
from isles.workers.trainer.models.gpt import GPT, VOCABULARY, normalise, rotate


class StackedFleet(Fleet):
    """Equal to `Fleet`, up to rounding."""

    def end(self, member: int) -> None:
        if member not in self.begun or not isinstance(model := self.models[0], GPT):
            super().end(member)
            return
        members = sorted(self.begun)
        inputs, targets = map(torch.stack, zip(*map(self.begun.pop, members), strict=True))
        rows = self.values[members]
        weights = {
            name: rows[:, span].unflatten(1, shape).requires_grad_() for name, (span, shape) in self.places.items()
        }
        loss = len(members) * functional.cross_entropy(_logits(model, weights, inputs).flatten(0, 1), targets.flatten())
        gradients = torch.cat([one.flatten(1) for one in torch.autograd.grad(loss, list(weights.values()))], 1)
        if limit := self.task.gradient_norm_max:
            gradients *= (limit / (gradients.norm(dim=1, keepdim=True) + NORM_FLOOR)).clamp(max=1)
        self.gradients[members] = gradients


def _logits(model: GPT, weights: Mapping[str, Tensor], inputs: Tensor) -> Tensor:
    """Return (M, B T, 256) for the bytes (M, B, T). The first dimension of each weight is also the M learners."""

    def linear(name: str, x: Tensor) -> Tensor:
        return x.bmm(weights[f"{name}.weight"].mT)

    count, batch, length = inputs.shape
    indices = inputs.flatten(1) + VOCABULARY * torch.arange(count).unsqueeze(1)
    x = normalise(functional.embedding(indices, weights["embedding.weight"].flatten(0, 1)))
    for block in (f"blocks.{layer}" for layer in range(model.config.layers)):
        projected = linear(f"{block}.attention.query_key_value", normalise(x))
        query, key, value = projected.view(count * batch, length, 3, model.config.heads, -1).permute(2, 0, 3, 1, 4)
        query, key = (rotate(one, model.cosine, model.sine) for one in (query, key))
        mixed = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + linear(f"{block}.attention.output", mixed.transpose(1, 2).reshape(x.shape))
        hidden = linear(f"{block}.feed_forward.expand", normalise(x)).relu()
        x = x + linear(f"{block}.feed_forward.output", hidden * hidden)
    return linear("head", normalise(x))
