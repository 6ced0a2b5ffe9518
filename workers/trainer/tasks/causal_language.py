"""Next-token prediction with a transformers language model, or with the text half of a multimodal one."""

import copy
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run.record import Scalar
from isles.proto.runtime.advice import advised
from isles.proto.runtime.digests import digest_of
from isles.workers.trainer.data.chats.renderer import CHAT_LAYOUTS, DEFAULT_CHAT_TEMPLATE, ChatExamples, ChatRenderer
from isles.workers.trainer.data.chats.template import read_chat_template
from isles.workers.trainer.data.context import Context
from isles.workers.trainer.data.dataset import PreparedData, load_text
from isles.workers.trainer.data.encoder import Encoder
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.models.casting import cast_on_use
from isles.workers.trainer.models.causal_loss import CausalLoss, MicroBatch, router_weight, stated_router_weight
from isles.workers.trainer.models.packing import LENGTHS_ARGUMENT
from isles.workers.trainer.models.pretrained import ModelSource
from isles.workers.trainer.tasks.causal_step import CausalStep, leave_packed_attention_uncompiled
from isles.workers.trainer.tasks.configured import Batch, TextTask
from isles.workers.trainer.tasks.micro_batches import MicroBatchLimit, WeightedBatch
from isles.workers.trainer.tasks.pretrained_base import PretrainedTask, in_pieces
from isles.workers.trainer.tasks.qlora_merges import is_qlora_merge
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import FROM_QLORA_MERGE

TEMPLATE_DIGEST: Final = "meta_chat_template_digest"
STOP_TOKENS: Final = "meta_stop_tokens"
TRAINED_TOKENS: Final = "meta_trained_tokens"
UNSAMPLED_TOKENS_MAX: Final = 1024
"""How many of the last added tokens are checked although a streamed sample lacks them."""


class CausalLanguageTask(PretrainedTask, TextTask):
    """Next-token prediction with a dense or mixture-of-experts model."""

    takes_system_prompt = True

    def __init__(self, settings: TaskSettings, source: ModelSource, metadata: Mapping[str, Scalar]) -> None:
        """Set up the task. Raises ConfigError if `--chat-template` is not the file of the run."""
        super().__init__(settings, source, metadata)
        self.step = CausalStep()
        self._template = read_chat_template(settings.chat_template) if settings.chat_template else ""
        self._template_digest = digest_of(self._template.encode()) if self._template else ""
        if metadata and (expected := metadata.get(TEMPLATE_DIGEST, "")) != self._template_digest:
            if not expected:
                raise ConfigError("This run uses the model's own chat template. Leave out --chat-template.")
            own = f"{settings.chat_template} has {self._template_digest:.12}" if self._template else "none was given"
            raise ConfigError(
                f"This run was started with a --chat-template file of content digest {expected!s:.12}, but {own}. "
                "Pass --chat-template with a copy of that file; templates are never taken from a run."
            )

    @classmethod
    def read_data(cls, settings: Any, source: ModelSource, context: Context) -> PreparedData:
        return load_text(settings, source.tokenizer, context, vocab_size=source.vocab_size)

    @property
    def can_quantise(self) -> bool:
        return not self._is_from_qlora_merge

    @property
    def _is_from_qlora_merge(self) -> bool:
        if self._metadata:
            return FROM_QLORA_MERGE in self._metadata
        return self.is_fine_tuning and is_qlora_merge(self._source)

    @property
    def _is_chat(self) -> bool:
        return bool(self._metadata["meta_is_chat"]) if self._metadata else self.data.layout in CHAT_LAYOUTS

    @property
    def _has_chats(self) -> bool:
        """Whether any example was rendered with a template, even if most were not."""
        if self._metadata:
            return bool(self._metadata.get("meta_has_chats", self._is_chat))
        return self._is_chat or bool(self.data.chat_template)

    def _data_metadata(self) -> dict[str, Scalar]:
        if self._metadata:
            return dict(self._metadata)
        entries: dict[str, Scalar] = {"meta_is_chat": self._is_chat, "meta_has_chats": self._has_chats}
        entries |= in_pieces(STOP_TOKENS, self._stop_tokens) | in_pieces(TRAINED_TOKENS, self._trained_tokens)
        entries |= {FROM_QLORA_MERGE: True} if self._is_from_qlora_merge else {}
        return entries | ({TEMPLATE_DIGEST: self._template_digest} if self._template else {})

    @property
    def _default_prompt(self) -> str:
        return ChatExamples(self._tokenizer).default_system_prompt if self._is_chat else ""

    @cached_property
    def _stop_tokens(self) -> list[int]:
        """The tokens that end the trained replies."""
        if self._settings.data_rules.trains_replies_as_generated:
            return self._recorded_list(STOP_TOKENS) if self._metadata else list(self.data.stop_token_ids)
        token = ChatRenderer(self._tokenizer, Notes()).end_of_turn if self._is_chat else ""
        return [self._tokenizer.convert_tokens_to_ids(token)] if token else []

    @cached_property
    def _trained_tokens(self) -> list[int]:
        rules = self._settings.model_rules
        if self._metadata or self._adapter or not self._settings.lora_rank or not rules.trains_special_tokens:
            return self._recorded_list(TRAINED_TOKENS)
        candidates = [*self.data.special_token_ids, *self._replaced_stops.values()]
        if self.private_data:  # other sites may use more of the template, such as its tool calls
            template = str(self._tokenizer.chat_template or "")
            candidates += [token for text, token in self._tokenizer.get_added_vocab().items() if text in template]
        return self._source.untrained_tokens([*candidates, *self._unsampled_tokens(is_special=False)])

    def _unsampled_tokens(self, *, is_special: bool) -> list[int]:
        """Return added tokens that streamed data may have outside its sample. Many special ones are only reserved."""
        if not self._settings.streaming:
            return []
        added, seen = self._tokenizer.added_tokens_decoder, set(self.data.special_token_ids)
        tokens = [token for token in sorted(added) if added[token].special == is_special and token not in seen]
        return [token for token in tokens if token < self._source.vocab_size][-UNSAMPLED_TOKENS_MAX:]

    def _frozen_unsampled_tokens(self, model: Any) -> list[int]:
        """Return the untrained special tokens that streamed data may have, and whose rows do not train."""
        others = set(self._unsampled_tokens(is_special=True)) - {*self._trained_tokens, self._tokenizer.pad_token_id}
        trains_table = any(
            parameter.requires_grad and len(parameter) == self._source.vocab_size
            for parameter in model.get_input_embeddings().parameters()
        )
        return self._source.untrained_tokens(sorted(others)) if others and not trains_table else []

    @cached_property
    def _replaced_stops(self) -> dict[int, int]:
        """Stop tokens at which the base model does not stop -> the token that an adapter learns to predict instead.

        transformers and inference servers take the stop tokens from the base model, whatever an adapter's folder says.
        """
        if not self._settings.lora_rank or not self._settings.model_rules.trains_special_tokens:
            return {}
        own, eos = _end_tokens(self._source.generation_config()), self._tokenizer.eos_token_id
        own = [token for token in own if 0 <= token < len(self._tokenizer)]
        others = [token for token in self.data.stop_token_ids if token not in own]
        return dict.fromkeys(others, eos if eos in own else own[0]) if own else {}

    def _collate(self, examples: Sequence[Any]) -> Batch:
        batch = super()._collate(examples)
        for token, replacement in self._replaced_stops.items():
            batch["labels"].masked_fill_(batch["labels"] == token, replacement)
        return batch

    def split(self, model: nn.Module, batch: Batch, limit: MicroBatchLimit) -> list[WeightedBatch]:
        pieces = self.step.micro_batches(model, batch, limit)
        total = sum(len(piece.trained) for piece in pieces)
        return [WeightedBatch(piece, len(piece.trained) / total) for piece in pieces]

    def loss(self, model: Any, batch: Mapping[str, Tensor] | MicroBatch) -> Tensor:
        """Return the cross-entropy; in training mode, plus the load-balancing loss of a mixture of experts."""
        prepared = self.step.prepare(model, batch, is_compiled=self._is_compiled)
        return CausalLoss(model, self.step.abilities(model))(prepared)

    def couples_examples(self, model: Any) -> bool:
        return bool(router_weight(model)) and model.training and self.step.abilities(model).chunked_loss

    def link(self, model: nn.Module, parts: Sequence[WeightedBatch]) -> list[WeightedBatch]:
        num_own = sum(part.share > 0 for part in parts)
        linked = CausalLoss(model, self.step.abilities(model)).link([part.batch for part in parts], num_own)
        return [WeightedBatch(batch, part.share) for batch, part in zip(linked, parts, strict=True)]

    def largest_batch(self, size: int) -> MicroBatch:
        ids = torch.zeros(size, self.example_tokens_max, dtype=torch.long)
        return MicroBatch.padded({"input_ids": ids, "labels": ids, "attention_mask": ids + 1}, has_mask=False)

    def before_compiling(self) -> None:
        leave_packed_attention_uncompiled()
        super().before_compiling()

    def has_fixed_shape(self, batch: MicroBatch) -> bool:
        return LENGTHS_ARGUMENT not in batch.inputs and super().has_fixed_shape(batch.inputs)

    @property
    def data_warnings(self) -> Sequence[str]:
        return (*super().data_warnings, *self._chat_warnings(), *self._stop_warnings())

    def _chat_warnings(self) -> list[str]:
        if not self.private_data or self._is_chat == (self.data.layout in CHAT_LAYOUTS):
            return []
        here, there = ("without", "with") if self._is_chat else ("with", "without")
        warning = (
            f"This site trains {here} the chat template, but the run's first site trains {there} it. Unless that is "
            f"meant, pass --layout {'instruction' if self._is_chat else 'prompt_completion'} or convert the data."
        )
        return [warning]

    def _stop_warnings(self) -> list[str]:
        own = _end_tokens(self._source.generation_config())
        if self._settings.lora_rank and self.data.stop_token_ids and not own:
            remedy = "Merge it with " + advised("export", "--merge") + ", or pass eos_token_id to generate()."
            return ["The base model has no eos_token_id, so its adapter will not stop. " + remedy]
        known = {*own, *self._stop_tokens, *self._replaced_stops, self._tokenizer.eos_token_id}
        if not (unknown := set(self.data.stop_token_ids) - known):
            return []
        warning = (
            f"Replies at this site end with {self._shown(sorted(unknown))}, which the data that started the run did "
            "not have. Add that to eos_token_id in the result's generation_config.json."
        )
        return [warning]

    def inspect(self, model: Any) -> list[str]:
        sentences = super().inspect(model)
        found = self.step.abilities(model)
        loss = "computed in chunks, on trained positions" if found.chunked_loss else "the model's own, on all logits"
        layout = "packed into rows" if found.packing else "grouped by length"
        sentences.append(f"The loss is {loss}. Examples are {layout}.")
        if self._trained_tokens:
            is_trained = any(one.requires_grad for one in model.get_output_embeddings().parameters())
            remedy = "To train their rows in this architecture, name its output head in --lora-modules-to-save."
            outcome = "Their embedding rows train too." if is_trained else remedy
            sentences.append(f"The base model has not learnt the tokens {self._shown(self._trained_tokens)}. {outcome}")
        if self._adapter:
            if frozen := self._frozen_untrained_tokens(model):
                sentences.append(
                    f"The base model has not learnt the tokens {self._shown(frozen)}, and the adapter does not train "
                    "their rows. To train them, merge it and train a new adapter on the result."
                )
        elif self.private_data and self._settings.lora_rank and self._settings.model_rules.trains_special_tokens:
            others = set(self.data.special_token_ids) - set(self._trained_tokens)
            if frozen := self._source.untrained_tokens(sorted(others)):
                sentences.append(
                    f"This site's data has the untrained tokens {self._shown(frozen)}, whose rows this run does not "
                    "train. To train them, start a run from this site, or with --lora-modules-to-save."
                )
        if self._settings.lora_rank and (frozen := self._frozen_unsampled_tokens(model)):
            sentences.append(
                f"The streamed sample lacks the untrained tokens {self._shown(frozen)}, so their rows stay frozen. If "
                "the data has them, name the embeddings and the output head in --lora-modules-to-save."
            )
        if replaced := self._replaced_stops:
            sentences.append(
                f"The base model does not stop at {self._shown(list(replaced))}, and an adapter cannot change that, so "
                f"it learns to end its replies with {self._shown(list(replaced.values())[:1])}."
            )
        return sentences

    def _frozen_untrained_tokens(self, model: Any) -> list[int]:
        """Return the data's untrained tokens whose rows a continued adapter does not have."""
        rows = model.active_peft_config.trainable_token_indices or []
        if not rows and any(one.requires_grad for one in model.get_output_embeddings().parameters()):
            return []
        trained = set(chain(*rows.values()) if isinstance(rows, dict) else rows)
        return self._source.untrained_tokens(sorted(set(self.data.special_token_ids) - trained))

    @cached_property
    def _tokenizer(self) -> Any:
        """The tokenizer with the chat template that training used."""
        tokenizer = self._source.tokenizer
        if self._template or (not tokenizer.chat_template and self._has_chats):
            tokenizer = copy.deepcopy(tokenizer)
            tokenizer.chat_template = self._template or DEFAULT_CHAT_TEMPLATE
        return tokenizer

    @cached_property
    def has_batch_loss(self) -> bool:
        return bool(stated_router_weight(self._source.config) and router_weight(self.build_skeleton()))

    def _save_processor(self, folder: Path) -> None:
        self._source.save_tokenizer(self._tokenizer, folder)

    def _adapt(self, model: Any) -> None:
        """Stop generation at the end of a turn too, which is not a base model's EOS token."""
        if not model.can_generate():
            return
        own = model.generation_config.eos_token_id
        ends = {self._tokenizer.eos_token_id, *_end_tokens(model.generation_config), *self._stop_tokens} - {None}
        if ends and ends != {own if isinstance(own, int) else None}:
            model.generation_config.eos_token_id = sorted(ends)

    def sample(self, model: Any, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> str:
        """Answer `prompt` as the assistant if the run trained on chats; otherwise continue it.

        Computes in fp32, casting one layer at a time. In 16 bits, small outputs of an adapter would be rounded away.
        """
        if self._settings.dtype != "fp32" and not self._has_casts:
            cast_on_use(model)
        tokenizer = self._tokenizer
        if self._is_chat:
            turns = [{"role": "user", "content": prompt}]
            if self.system_prompt:
                turns = ChatExamples(tokenizer).with_system_prompt(self.system_prompt, turns)
            ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=True)["input_ids"]
        else:
            ids = Encoder(tokenizer).prompt(self._joined_prompt(prompt)).tolist() or [tokenizer.eos_token_id]
        limit = self._source.positions_max
        if len(ids) >= limit:
            raise UsageError(f"The prompt has {len(ids)} tokens, but the model takes {limit}. Shorten --prompt.")
        inputs = torch.tensor([ids], device=model.device)
        generate = partial(
            model.generate,
            input_ids=inputs,
            attention_mask=torch.ones_like(inputs),
            max_new_tokens=min(num_tokens, limit - len(ids)),
            do_sample=temperature > 0,
            **({"temperature": temperature} if temperature > 0 else {}),
        )
        torch.manual_seed(seed)
        try:
            output = generate()
        except ValueError:  # transformers' cache fails for a hybrid model without attention layers; other errors recur
            output = generate(use_cache=False)
        # Decoded with the prompt, since some tokenizers drop the leading space of a text.
        before, after = (str(tokenizer.decode(one, skip_special_tokens=True)) for one in (ids, output[0]))
        return ("\n" if self._is_chat else "") + after[len(before) :]


def _end_tokens(generation_config: Any) -> list[int]:
    ends = generation_config.eos_token_id
    return [] if ends is None else [ends] if isinstance(ends, int) else list(ends)
