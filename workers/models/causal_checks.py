"""Check with a few tokens that a model can be trained to predict the next token. Its loss would fall either way."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import Tensor

from isles.workers.models.casting import HALF_DTYPES, compute_dtype
from isles.workers.models.causal_loss import IGNORE_INDEX, probe_tokens, probing
from isles.workers.training.memory import is_out_of_memory

LENGTH: Final = 12
PREFIX: Final = 5
"""The two rows of the check have this many tokens in common."""


@torch.no_grad()
def find_fault(model: Any) -> str:
    """Return why training `model`, which may have adapters, would give a wrong result; empty if it would not."""
    model = model.get_base_model() if hasattr(model, "get_base_model") else model
    ids = probe_tokens(model.config, 2 * LENGTH).view(2, LENGTH).to(model.device)
    ids[1, :PREFIX] = ids[0, :PREFIX]
    try:
        with probing(model):
            model.eval()
            if any(_sees_future(model, ids, padding) for padding in (0, 1)):
                return "its prediction at a position depends on later tokens, so it would learn to copy them"
            if not _shifts_labels(model, ids[:1]):
                return "its own loss does not compare each position with the next token"
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return f"it does not run on text alone ({type(error).__name__}: {' '.join(str(error).split()):.200})"
    return ""


def _sees_future(model: Any, ids: Tensor, padding: int) -> bool:
    """Both rows are in one batch, so that their common tokens take the same kernels and experts."""
    mask = torch.ones_like(ids)
    mask[:, LENGTH - padding :] = 0
    logits = model(input_ids=ids, attention_mask=mask, use_cache=False).logits
    first, second = logits[:, :PREFIX].float()
    is_half = compute_dtype(logits.device) in HALF_DTYPES or logits.dtype in HALF_DTYPES
    return bool((first - second).norm() > (5e-2 if is_half else 1e-4) * first.norm())


def _shifts_labels(model: Any, ids: Tensor) -> bool:
    """Change one label. The loss must change as the logits before it say, whatever other terms it has."""
    inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "use_cache": False}
    logits = model(**inputs).logits[0, PREFIX - 1].float()
    typical, highest = logits.argsort()[[len(logits) // 2, -1]]
    losses = []
    for token in (typical, highest):
        labels = torch.full_like(ids, IGNORE_INDEX)
        labels[0, PREFIX] = token
        losses.append(float(model(**inputs, labels=labels).loss))
    expected = float(logits[highest] - logits[typical])
    return abs(losses[0] - losses[1] - expected) <= 0.05 * expected + 1e-5
