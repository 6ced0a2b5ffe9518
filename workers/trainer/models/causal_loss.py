"""The next-token loss of a transformers model, without the logits of a whole batch in memory.

The model's forward pass is stopped before its output head. The rest of that pass then runs on a few trained positions
at a time, with the decoder replaced by its earlier output. Soft-capping, logit scaling and the router loss thus come
from the model's own code. `probe` checks on the loaded model that this, and packing, give the model's own results.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.learner.devices.uploads import upload
from isles.workers.trainer.models.casting import HALF_DTYPES, compute_dtype, recast_in_backward
from isles.workers.trainer.models.packing import LENGTHS_ARGUMENT, enable_packed_attention, known_layout
lazy from isles.workers.trainer.models.structure import reports_routes

IGNORE_INDEX: Final = -100
"""The label of a token that is not trained; torch's cross-entropy skips it."""
CHUNK_LOGITS: Final = 1 << 25
"""Logits at a time: 128 MiB in fp32, and still some hundred positions of the largest vocabularies."""
CHUNK_POSITIONS_MIN: Final = 256
PROBE_LENGTHS: Final = (7, 5)
"""Lengths of the two examples with which a model is probed."""


@dataclass(frozen=True)
class Abilities:
    """The shortcuts that give the same results as a model's own forward pass on a padded batch."""

    chunked_loss: bool = True
    packing: bool = True
    unmasked_padding: bool = True


@dataclass(frozen=True)
class MicroBatch:
    """The input of one forward pass. All tensors are on the host, so that preparing it never waits for a device.

    Attributes:
        inputs: Arguments of the model's `forward`.
        labels: (rows, positions), not shifted.
        trained: Indices into the flattened positions, of those whose next token is trained.
        real: Such indices of all positions that are not padding.
        other_routes: Router logits of the rest of the batch, by layer.
        share: This micro-batch's fraction of the batch's trained tokens.
    """

    inputs: Mapping[str, Any]
    labels: Tensor
    trained: Tensor
    real: Tensor
    other_routes: Sequence[Tensor] = ()
    share: float = 1.0

    @classmethod
    def padded(cls, batch: Mapping[str, Tensor], *, has_mask: bool) -> MicroBatch:
        """Wrap a batch of rows. Causal attention never sees padding on the right, so the mask may be left out."""
        ids, mask = batch["input_ids"], batch["attention_mask"]
        is_right_padded = bool((mask[:, :-1] >= mask[:, 1:]).all())
        inputs = {"input_ids": ids} | ({"attention_mask": mask} if has_mask or not is_right_padded else {})
        return cls._of(inputs, batch["labels"], mask)

    @classmethod
    def packed(cls, examples: Sequence[tuple[Tensor, Tensor]]) -> MicroBatch:
        """Put (input IDs, labels) pairs into one row, with positions that start again for each."""
        lengths = tuple(len(ids) for ids, _ in examples)
        ids, labels = (torch.cat(parts)[None] for parts in zip(*examples, strict=True))
        labels[0, [0, *accumulate(lengths[:-1])]] = IGNORE_INDEX  # no example predicts the start of the next
        positions = torch.cat([torch.arange(length) for length in lengths])[None]
        inputs = {"input_ids": ids, "position_ids": positions, LENGTHS_ARGUMENT: lengths}
        return cls._of(inputs, labels, torch.ones_like(ids))

    @classmethod
    def _of(cls, inputs: Mapping[str, Any], labels: Tensor, mask: Tensor) -> MicroBatch:
        is_trained = functional.pad(labels[:, 1:] != IGNORE_INDEX, (0, 1))
        return cls(inputs, labels, is_trained.flatten().nonzero()[:, 0], mask.flatten().nonzero()[:, 0])


class CausalLoss:
    """Computes the loss of `model`, a transformers causal language model or a peft wrapper around one."""

    def __init__(self, model: Any, abilities: Abilities) -> None:
        self._model = model.get_base_model() if hasattr(model, "get_base_model") else model
        self._abilities = abilities
        enable_packed_attention()
        self._router_weight = router_weight(self._model)

    def __call__(self, batch: MicroBatch) -> Tensor:
        """Return the mean cross-entropy; in training mode, plus the load-balancing loss of a mixture of experts."""
        with recast_in_backward(self._model):
            if not self._abilities.chunked_loss:
                own: Tensor = self._forward(batch, labels=batch.labels).loss
                return own
            decoder, output = self._run_decoder(batch)
            loss = self._cross_entropy(decoder, output, batch)
            return loss + self._router_loss(decoder, output, batch) if self._is_balancing else loss

    def link(self, batches: Sequence[MicroBatch], num_own: int) -> list[MicroBatch]:
        """Give each of the first `num_own` micro-batches the routes of the others. Takes a forward pass for each.

        The load-balancing loss is no mean over examples, so its gradient depends on the routes of the whole batch.
        """
        routes = [self._routes(self._run_decoder(batch)[1], batch) for batch in batches][:num_own]
        total, linked = sum(len(batch.trained) for batch in batches[:num_own]), list(batches)
        for at in range(num_own if num_own > 1 else 0):
            others = [torch.cat(layer) for layer in zip(*routes[:at], *routes[at + 1 :], strict=True)]
            linked[at] = replace(batches[at], other_routes=others, share=len(batches[at].trained) / total)
        return linked

    @property
    def _is_balancing(self) -> bool:
        return bool(self._router_weight and self._model.training)

    def _forward(self, batch: MicroBatch, **more: Tensor) -> Any:
        device, inputs = self._model.device, {**batch.inputs, **more}
        inputs |= {name: upload(value, device) for name, value in inputs.items() if isinstance(value, Tensor)}
        router = {"output_router_logits": self._model.training} if self._router_weight else {}
        with known_layout(is_packed=LENGTHS_ARGUMENT in inputs):
            return self._model(**inputs, **router, use_cache=False)

    @contextmanager
    def _decoder_calls(self) -> Iterator[list[tuple[Any, Any]]]:
        """Collect (module, output) for each call of a transformers model inside this one. The decoder returns last."""
        calls: list[tuple[Any, Any]] = []
        model, head = self._model, self._model.get_output_embeddings()
        model = next((child for child in model.children() if _is_language_model(child, head)), model)
        inner = (child for child in model.children() if hasattr(child, "base_model"))
        with ExitStack() as hooks:
            for module in {self._model.base_model, self._model.get_decoder(), *inner} - {self._model, model}:
                hooks.enter_context(module.register_forward_hook(lambda one, _, output: calls.append((one, output))))
            yield calls

    def _run_decoder(self, batch: MicroBatch) -> tuple[Any, Any]:
        head = self._model.get_output_embeddings()
        with self._decoder_calls() as calls, head.register_forward_pre_hook(_stop, prepend=True):
            with suppress(_HeadReached):
                self._forward(batch)
            return calls[-1]

    def _run_head(self, decoder: Any, output: Any) -> Any:
        """Run the model's forward pass with a decoder that just returns `output`."""
        ids = torch.zeros(output[0].shape[:2], dtype=torch.long, device=output[0].device)
        router = {"output_router_logits": "router_logits" in output} if self._router_weight else {}
        with _replaced_forward(decoder, lambda *_, **__: output):
            return self._model(input_ids=ids, **router, use_cache=False)

    def _cross_entropy(self, decoder: Any, output: Any, batch: MicroBatch) -> Tensor:
        kind, device = type(output), output[0].device

        def summed(hidden: Tensor, targets: Tensor) -> Tensor:
            logits = self._run_head(decoder, kind(last_hidden_state=hidden[None])).logits[0]
            return functional.cross_entropy(logits.float(), targets, reduction="sum")

        hidden = output[0].flatten(0, 1).index_select(0, upload(batch.trained, device))
        targets = upload(batch.labels.flatten()[batch.trained + 1], device)
        size = max(CHUNK_POSITIONS_MIN, CHUNK_LOGITS // self._model.config.get_text_config().vocab_size)
        *chunks, last = zip(torch.split(hidden, size), torch.split(targets, size), strict=True)
        # The backward pass starts with the last chunk, so that one need not be recomputed.
        sums = [checkpoint(summed, *chunk, use_reentrant=False) for chunk in chunks]
        return torch.stack([*sums, summed(*last)]).sum() / len(targets)

    def _routes(self, output: Any, batch: MicroBatch) -> list[Tensor]:
        real = upload(batch.real, output[0].device)
        return [logits.flatten(0, -2).index_select(0, real) for logits in output.router_logits]

    def _router_loss(self, decoder: Any, output: Any, batch: MicroBatch) -> Tensor:
        routes = self._routes(output, batch)
        if batch.other_routes:
            routes = [torch.cat(pair) for pair in zip(routes, batch.other_routes, strict=True)]
        stub = type(output)(last_hidden_state=output[0][:1, :1].detach(), router_logits=tuple(routes))
        if (balance := getattr(self._run_head(decoder, stub), "aux_loss", None)) is None:
            return torch.zeros((), device=output[0].device)  # Llama 4 has the coefficient, but no such loss
        loss: Tensor = self._router_weight * balance
        # The caller weighs the loss by `share`, but this micro-batch's part of the gradient must count in full.
        return loss if batch.share == 1 else loss.detach() + (loss - loss.detach()) / batch.share

    # ------------------------------------------------------------------------------------------------------ probing

    @torch.no_grad()
    def probe(self) -> Abilities:
        """Find out with a few tokens which shortcuts the model allows. Leaves its mode and all generators unchanged."""
        ids = probe_tokens(self._model.config, sum(PROBE_LENGTHS))
        first, second = ((one, one) for one in torch.split(ids, list(PROBE_LENGTHS)))
        with probing(self._model):
            self._model.train()
            chunked_loss = _holds(lambda: self._has_same_loss(first[0]))
            self._model.eval()
            packing = _holds(lambda: self._keeps_examples_apart(first, second))
            return Abilities(chunked_loss, packing, _holds(lambda: self._ignores_padding(first[0])))

    def _has_same_loss(self, ids: Tensor) -> bool:
        batch = _rows(ids[None])
        with self._decoder_calls() as calls:
            own = self._forward(batch, labels=batch.labels)
        decoder, output = calls[-1]
        loss = functional.cross_entropy(own.logits[0, :-1].float(), ids[1:].to(own.logits.device))
        loss += self._router_loss(decoder, output, batch) if self._is_balancing else 0
        logits = self._run_head(decoder, type(output)(last_hidden_state=output[0][:, 2:])).logits
        has_layout = output[0].dim() == 3 and output[0].shape[:2] == batch.labels.shape
        has_head = self._model.get_output_embeddings() is not None
        is_same = abs(float(loss - own.loss)) <= 1e-5 * float(loss) and _is_close(logits, own.logits[:, 2:])
        return has_layout and has_head and is_same

    def _keeps_examples_apart(self, first: tuple[Tensor, Tensor], second: tuple[Tensor, Tensor]) -> bool:
        """Fill the first example with NaN, which reaches the second by any path between them, however weak."""

        def poison(_module: object, _inputs: object, rows: Tensor) -> Tensor:
            return rows.index_fill(1, torch.arange(len(first[0]), device=rows.device), torch.nan)

        alone = self._forward(_rows(second[0][None])).logits
        with self._model.get_input_embeddings().register_forward_hook(poison):
            logits = self._forward(MicroBatch.packed([first, second])).logits
        is_poisoned = bool(logits[:, : len(first[0])].isnan().any())
        return is_poisoned and _is_close(logits[:, len(first[0]) :], alone)

    def _ignores_padding(self, ids: Tensor) -> bool:
        length, padded = len(ids), functional.pad(ids, (0, len(ids)))[None]
        batch = {
            "input_ids": padded,
            "labels": padded,
            "attention_mask": (torch.arange(2 * length) < length)[None].long(),
        }
        masked, unmasked = (self._forward(MicroBatch.padded(batch, has_mask=one)).logits for one in (True, False))
        return _is_close(unmasked[:, :length], masked[:, :length])


def probe_tokens(config: Any, count: int) -> Tensor:
    """Return fixed random tokens from the middle of the vocabulary. Its ends hold padding and image placeholders."""
    size = config.get_text_config().vocab_size
    return torch.randint(size // 4, size * 3 // 4, (count,), generator=torch.Generator().manual_seed(0))


@contextmanager
def probing(model: Any) -> Iterator[None]:
    """Restore the mode of every module, and all random generators."""
    device, modes = model.device, {module: module.training for module in model.modules()}
    try:
        with torch.random.fork_rng([] if device.type == "cpu" else [device], device_type=device.type):
            yield
    finally:
        for module, is_training in modes.items():
            module.training = is_training


def router_weight(model: Any) -> float:
    """Return the coefficient of the load-balancing loss; 0 for a model without one."""
    weight = stated_router_weight(model.config)
    return weight if weight and reports_routes(model) else 0.0


def stated_router_weight(config: Any) -> float:
    """Return the config's coefficient. The dense members of a family with experts have one too."""
    return float(getattr(config.get_text_config(), "router_aux_loss_coef", 0) or 0)


class _HeadReached(Exception):  # noqa: N818 - it ends a forward pass, and reports no error
    pass


def _is_language_model(module: Any, head: Any) -> bool:
    """Return whether a module is a whole language model, as in the multimodal Llama 4."""
    return hasattr(module, "base_model") and head in module.children()


def _stop(*_: object) -> None:
    raise _HeadReached


@contextmanager
def _replaced_forward(module: Any, forward: Callable[..., Any]) -> Iterator[None]:
    own = vars(module).get("forward")
    module.forward = forward
    try:
        yield
    finally:
        del module.forward
        if own is not None:
            module.forward = own


def _rows(ids: Tensor) -> MicroBatch:
    return MicroBatch.padded({"input_ids": ids, "labels": ids, "attention_mask": torch.ones_like(ids)}, has_mask=True)


def _is_close(logits: Tensor, expected: Tensor) -> bool:
    """Compare logits up to the rounding that another shape of the same computation causes."""
    tolerance = 5e-2 if compute_dtype(logits.device) in HALF_DTYPES or logits.dtype in HALF_DTYPES else 1e-4
    return bool((logits.float() - expected.float()).norm() <= tolerance * expected.float().norm())


def _holds(check: Callable[[], bool]) -> bool:
    try:
        return check()
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return False  # a model that does not support a shortcut may fail in any way
