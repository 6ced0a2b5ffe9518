"""Check with a few tokens that a model can be trained to predict the next token. Its loss would fall either way."""

from traceback import walk_tb
from typing import Any, Final

import torch
from torch import Tensor

from isles.proto.errors import ConfigError
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.trainer.models.casting import HALF_DTYPES, compute_dtype
from isles.workers.trainer.models.causal_loss import IGNORE_INDEX, probe_tokens, probing
from isles.workers.trainer.models.overflow import refusing_overflow

LENGTH: Final = 12
PREFIX: Final = 5
"""The two rows of the check have this many tokens in common."""
MODEL_CODE: Final = ("transformers.models.", "transformers.loss.", "transformers_modules.")
"""The packages with the code of models, the last for those that bring their own."""


@torch.no_grad()
def find_fault(model: Any, *, reports_errors: bool = False, has_encoder: bool = False) -> str:
    """Return why training `model`, which may have adapters, would give a wrong result; empty if it would not.

    An error counts only if the model's own code rejects its input. Others, as of a driver or a library, are raised,
    unless `reports_errors` asks for their description.

    Raises:
        Fp16OverflowError: If the model overflows in the fp16 of the current autocast context.
    """
    model = model.get_base_model() if hasattr(model, "get_base_model") else model
    ids = probe_tokens(model.config, 2 * LENGTH).view(2, LENGTH).to(model.device)
    ids[1, :PREFIX] = ids[0, :PREFIX]
    try:
        with probing(model):
            model.eval()
            predict = _common_decoder_logits if has_encoder else _common_logits
            with refusing_overflow(model, model.device) as results:
                logits = [predict(model, ids, padding) for padding in (0, 1)]
                results.extend(logits)
            if any(map(_differ, logits)):
                return "its prediction at a position depends on later tokens, so it would learn to copy them"
            if not has_encoder and not _shifts_labels(model, ids[:1]):
                return "its own loss does not compare each position with the next token"
    except Exception as error:
        if isinstance(error, ConfigError) or is_out_of_memory(error):
            raise
        if is_rejected_input(error):
            return f"it does not run on text alone ({described(error)})"
        if reports_errors:
            return f"a trial with a few tokens failed ({described(error)})"
        raise
    return ""


def described(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split()):.200}"


def is_rejected_input(error: Exception) -> bool:
    """Return whether the model's code raised the error about an argument, itself or through a function of torch."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)]
    innermost = next(name for name in reversed(modules) if not name.startswith("torch."))
    return isinstance(error, ValueError | TypeError) and innermost.startswith(MODEL_CODE)


def _common_logits(model: Any, ids: Tensor, padding: int) -> Tensor:
    """Both rows are in one batch, so that their common tokens take the same kernels and experts."""
    logits: Tensor = model(input_ids=ids, attention_mask=_mask(ids, padding), use_cache=False).logits
    return logits[:, :PREFIX]


def _common_decoder_logits(model: Any, ids: Tensor, padding: int) -> Tensor:
    """The model shifts the labels, so the position of the first label that differs must not depend on it either."""
    labels = ids.clone()
    labels[1, -1] = labels[0, -1]  # mBART starts with the last label
    inputs = {"input_ids": ids[[0, 0]], "attention_mask": _mask(ids, padding), "labels": labels}
    if hasattr(model, "prepare_decoder_input_ids_from_labels"):
        inputs["decoder_input_ids"] = model.prepare_decoder_input_ids_from_labels(labels.clone())
    logits: Tensor = model(**inputs, use_cache=False).logits
    return logits[:, : PREFIX + 1]


def _mask(ids: Tensor, padding: int) -> Tensor:
    mask = torch.ones_like(ids)
    mask[:, LENGTH - padding :] = 0
    return mask


def _differ(logits: Tensor) -> bool:
    first, second = logits.float()
    is_half = compute_dtype(logits.device) in HALF_DTYPES or logits.dtype in HALF_DTYPES
    return bool((first - second).norm() > (5e-2 if is_half else 1e-4) * first.norm())


def _shifts_labels(model: Any, ids: Tensor) -> bool:
    """The first label must not count, and another must count as the logits before it say. Other terms cancel."""
    inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "use_cache": False}
    logits = model(**inputs).logits[0].float()
    typical, highest = logits.argsort(dim=1)[:, [logits.shape[1] // 2, -1]].T

    def loss(first: Tensor, later: Tensor) -> float:
        labels = torch.full_like(ids, IGNORE_INDEX)
        labels[0, 0], labels[0, PREFIX] = first[0], later[PREFIX - 1]
        return float(model(**inputs, labels=labels).loss)

    reference, gaps = loss(typical, typical), logits.amax(dim=1) - logits.gather(1, typical[:, None])[:, 0]
    errors = reference - loss(highest, typical), reference - loss(typical, highest) - float(gaps[PREFIX - 1])
    return all(abs(error) <= 0.1 * float(gaps[at]) + 1e-5 for error, at in zip(errors, (0, PREFIX - 1), strict=True))
