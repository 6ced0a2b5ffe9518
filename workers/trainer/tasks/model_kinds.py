"""The table of the kinds of model that `--model` trains."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from transformers.models.auto import modeling_auto

from isles.proto.errors import UsageError
from isles.workers.trainer.data.settings import CLASSIFICATION, split_sources
from isles.workers.trainer.models.adapter_source import AdaptedSource
from isles.workers.trainer.models.pretrained import (
    CAUSAL_HEAD,
    ModelHead,
    ModelSource,
    has_causal_decoder,
    is_causal,
    is_image_classifier,
)
from isles.workers.trainer.tasks import seq2seq, text_classification
from isles.workers.trainer.tasks.causal_language import CausalLanguageTask
from isles.workers.trainer.tasks.image_classification import ImageClassificationTask
from isles.workers.trainer.tasks.pretrained_base import PretrainedTask
from isles.workers.trainer.tasks.sharing import SEQ2SEQ


@dataclass(frozen=True)
class ModelKind:
    """A kind of model.

    Attributes:
        name: Its name in the run record: that of its transformers pipeline, if there is one.
        accepts: Whether a config can be of this kind.
        head: Its auto class, and how peft wraps it.
        task: Trains it. Its `read_data` loads the data.
        layout: The `--layout` that selects it for a model that could be of several kinds.
        architecture: The end of the class name of a checkpoint that selects it likewise.
        is_recorded: Whether runs record its name. A run without one has the first kind that accepts its model.
    """

    name: str
    accepts: Callable[[Any], bool]
    head: ModelHead
    task: type[PretrainedTask]
    layout: str = ""
    architecture: str = ""
    is_recorded: bool = True


def _classifies_text(config: Any) -> bool:
    is_built_in = config.model_type in modeling_auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES
    return is_built_in or "AutoModelForSequenceClassification" in getattr(config, "auto_map", {})


MODEL_KINDS: Final = (
    ModelKind("text-generation", is_causal, CAUSAL_HEAD, CausalLanguageTask, is_recorded=False),
    ModelKind(
        "image-classification",
        is_image_classifier,
        ModelHead("AutoModelForImageClassification", None, reads_text=False),
        ImageClassificationTask,
        is_recorded=False,
    ),
    ModelKind("image-text-to-text", has_causal_decoder, CAUSAL_HEAD, CausalLanguageTask, is_recorded=False),
    ModelKind(SEQ2SEQ, seq2seq.is_seq2seq, ModelHead(seq2seq.AUTO_CLASS, "SEQ_2_SEQ_LM"), seq2seq.Seq2SeqTask),
    ModelKind(
        text_classification.NAME,
        _classifies_text,
        ModelHead("AutoModelForSequenceClassification", "SEQ_CLS"),
        text_classification.TextClassificationTask,
        layout=CLASSIFICATION,
        architecture="ForSequenceClassification",
    ),
)
"""If several rows accept a model, choose by `--layout`, then by its architecture, then take the first.

The rows that are not recorded must stay first, since stored runs depend on their order.
"""


def choose_kind(source: ModelSource, layout: str, recorded: str | None = None) -> ModelKind:
    """Return the kind of a model, and give `source` its head. Raises UsageError if there is none.

    `recorded` is the kind in the run's record, which may be empty, or None for a new run.
    """
    if recorded and all(kind.name != recorded for kind in MODEL_KINDS):
        raise UsageError(f"This run trains a kind of model that this release lacks, {recorded!r}. Upgrade isles.")
    config = source.config
    kinds = [kind for kind in MODEL_KINDS if kind.accepts(config)]
    if recorded is not None:
        kinds = [kind for kind in kinds if recorded in ("", kind.name)]
    elif asked := [kind for kind in MODEL_KINDS if kind.layout and kind.layout in split_sources(layout)]:
        kinds = [kind for kind in kinds if kind in asked]
    else:
        kinds = [kind for kind in kinds if layout == "auto" or not kind.layout]
        kinds = [kind for kind in kinds if _was_trained_as(kind, source)] or kinds
    if not kinds:
        raise UsageError(
            f"--model {source.name} has type {config.model_type!r}, which is neither a causal language model, a "
            "text-to-text model nor a classifier of such data. Train it with a custom task (--task module:function)."
        )
    source.head = kinds[0].head
    return kinds[0]


def _was_trained_as(kind: ModelKind, source: ModelSource) -> bool:
    if isinstance(source, AdaptedSource) and (task_type := source.adapter.entries.get("task_type")):
        return bool(task_type == kind.head.peft_task_type)
    return bool(kind.architecture) and any(
        name.endswith(kind.architecture) for name in source.config.architectures or ()
    )
