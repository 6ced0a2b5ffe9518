"""Write the completion of a prompt with an encoder-decoder model, such as T5 or BART."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from transformers.models.auto import modeling_auto

from isles.proto.errors import UsageError
from isles.proto.runtime.advice import advised
from isles.workers.learner.devices.uploads import upload
from isles.workers.trainer.data.context import Context
from isles.workers.trainer.data.dataset import PreparedData, load_text
from isles.workers.trainer.data.seq2seq import language_warnings
from isles.workers.trainer.models.causal_loss import IGNORE_INDEX
from isles.workers.trainer.models.pretrained import SEQ2SEQ_CLASS, ModelSource
from isles.workers.trainer.tasks.configured import Batch, TextTask
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, WeightedBatch, group_by_length
from isles.workers.trainer.tasks.pretrained_base import PretrainedTask

AUTO_CLASS: Final[str] = SEQ2SEQ_CLASS


def is_seq2seq(config: Any) -> bool:
    """Return whether a model encodes a text and decodes another. The auto class also has some decoders of speech."""
    is_built_in = config.model_type in modeling_auto.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES
    has_class = is_built_in or AUTO_CLASS in getattr(config, "auto_map", {})
    return has_class and bool(getattr(config, "is_encoder_decoder", False))


class Seq2SeqTask(PretrainedTask, TextTask):
    """A batch has the prompts as `input_ids` and the completions as `labels`. The tokens of both count in budgets."""

    takes_system_prompt = True

    @classmethod
    def read_data(cls, settings: Any, source: ModelSource, context: Context) -> PreparedData:
        warnings = language_warnings(source.tokenizer)
        data = load_text(settings, source.tokenizer, context, vocab_size=source.vocab_size, is_seq2seq=True)
        return replace(data, warnings=(*data.warnings, *warnings))

    @property
    def data_warnings(self) -> Sequence[str]:
        warnings = list(super().data_warnings)
        if self._source.tokenizer.chat_template:
            warnings.append(
                "The chat template of an encoder-decoder model is not applied. Put any markup into the prompts."
            )
        if self._settings.lora_rank and self._generation_changes:
            values = ", ".join(f"{name}={value}" for name, value in self._generation_changes.items())
            warnings.append(
                "The base model's generation settings do not fit the completions, and an adapter cannot change them. "
                "Merge it with " + advised("export", "--merge") + f", or pass {values} to generate()."
            )
        return warnings

    def _structure(self) -> Any:
        with torch.device("meta"):
            return self._source.load(self._config(), torch.float32, from_scratch=True)

    @cached_property
    def _generation_changes(self) -> dict[str, Any]:
        """The settings with which generation starts and ends as the trained completions do, where the base's differ.

        mBART starts with the target language's token, and M2M100 writes it first.
        """
        tokenizer, own = self._source.tokenizer, self._source.generation_config()
        end, changes = tokenizer.eos_token_id, dict[str, Any]()
        labels = tokenizer(text_target="a")["input_ids"]
        labels += [] if end is None or end in labels else [end]
        with torch.random.fork_rng(devices=[]):
            shift = getattr(self._structure(), "prepare_decoder_input_ids_from_labels", None)
        start = int(shift(torch.tensor([labels]))[0, 0]) if shift else self._config().decoder_start_token_id
        if start != (own.bos_token_id if own.decoder_start_token_id is None else own.decoder_start_token_id):
            changes["decoder_start_token_id"] = start
        marks = set(tokenizer(text_target="")["input_ids"])
        is_language = labels[0] in marks - {end, tokenizer.bos_token_id}
        if own.forced_bos_token_id != labels[0] and (is_language or own.forced_bos_token_id is not None):
            changes["forced_bos_token_id"] = labels[0] if labels[0] in marks else None
        ends = [own.eos_token_id] if isinstance(own.eos_token_id, int) else list(own.eos_token_id or ())
        if end is not None and end not in ends:
            changes["eos_token_id"] = [*ends, end]
        return changes

    def _adapt(self, model: Any) -> None:
        """Freeze what the architecture does. Loading makes Marian's fixed positions trainable, but none are saved."""
        for name, parameter in self._structure().named_parameters():
            if not parameter.requires_grad:
                model.get_parameter(name).requires_grad_(False)
        for name, value in self._generation_changes.items():
            setattr(model.generation_config, name, value)

    def inspect(self, model: Any) -> list[str]:
        changes = self._generation_changes.items()
        notes = [f"The result's {name} is set to {value}, as in the trained completions." for name, value in changes]
        return [*super().inspect(model), *notes]

    def _collate(self, examples: Sequence[Any]) -> Batch:
        prompts = [torch.tensor(ids[labels == IGNORE_INDEX]) for ids, labels in examples]
        completions = [torch.tensor(ids[labels != IGNORE_INDEX]) for ids, labels in examples]
        padding = self._source.tokenizer.pad_token_id or 0
        return {
            "input_ids": pad_sequence(prompts, batch_first=True, padding_value=padding),
            "attention_mask": pad_sequence([torch.ones_like(prompt) for prompt in prompts], batch_first=True),
            "labels": pad_sequence(completions, batch_first=True, padding_value=IGNORE_INDEX),
        }

    def count_tokens(self, batch: Batch) -> int:
        return int(batch["attention_mask"].sum()) + self.count_targets(batch)

    def count_targets(self, batch: Batch) -> int:
        return int((batch["labels"] != IGNORE_INDEX).sum())

    @cached_property
    def example_tokens_max(self) -> int:
        """Prompts and completions are padded apart, so both may reach the length of the longer."""
        return 2 * min(super().example_tokens_max, self.config.context)

    def largest_batch(self, size: int) -> Batch:
        ids = torch.zeros(size, self.example_tokens_max // 2, dtype=torch.long)
        return {"input_ids": ids, "attention_mask": ids + 1, "labels": ids}

    def has_fixed_shape(self, batch: Any) -> bool:
        return False

    def split(self, model: nn.Module, batch: Batch, limit: MicroBatchLimit) -> list[WeightedBatch]:
        prompts, completions = batch["attention_mask"].sum(dim=1), (batch["labels"] != IGNORE_INDEX).sum(dim=1)
        lengths = torch.maximum(prompts, completions).tolist()
        parts = []
        for rows in group_by_length(lengths, MicroBatchLimit(limit.tokens // 2, limit.examples)):
            piece = {name: batch[name][rows, : int(prompts[rows].max())] for name in ("input_ids", "attention_mask")}
            piece["labels"] = batch["labels"][rows, : int(completions[rows].max())]
            parts.append(WeightedBatch(piece, self.count_targets(piece) / self.count_targets(batch)))
        return parts

    def loss(self, model: Any, batch: Batch) -> Tensor:
        """Return the model's own loss, in nats per token of the completions."""
        inputs = {name: upload(values, model.device) for name, values in batch.items()}
        if hasattr(model, "prepare_decoder_input_ids_from_labels"):  # as transformers' DataCollatorForSeq2Seq does
            inputs["decoder_input_ids"] = model.prepare_decoder_input_ids_from_labels(inputs["labels"].clone())
        loss: Tensor = model(**inputs, use_cache=False).loss
        return loss

    def sample(self, model: Any, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> str:
        """Write the completion of `prompt`, on a new line."""
        tokenizer, limit = self._source.tokenizer, self._source.positions_max
        if not prompt.strip():
            raise UsageError("An encoder-decoder model cannot write without a prompt. Pass --prompt.")
        ids = tokenizer(self._joined_prompt(prompt))["input_ids"]
        if len(ids) > limit:
            raise UsageError(f"The prompt has {len(ids)} tokens, but the model takes {limit}. Shorten --prompt.")
        inputs = torch.tensor([ids], device=model.device)
        torch.manual_seed(seed)
        output = model.generate(
            input_ids=inputs,
            attention_mask=torch.ones_like(inputs),
            max_new_tokens=min(num_tokens, limit - 1),
            do_sample=temperature > 0,
            **({"temperature": temperature} if temperature > 0 else {}),
        )
        return "\n" + str(tokenizer.decode(output[0], skip_special_tokens=True))
