"""The rules that each data version and model version added. A stored run keeps its versions, and so its rules.

Never change the number of a released rule. File formats have theirs in `formats.table`.
"""

from dataclasses import dataclass
from typing import Final

DATA_VERSION: Final = 13
"""The rules of new runs. A change to the examples, their order or the validation sample needs a new version."""
LAST_CORRECTION: Final = 12
"""Later versions only read more kinds of files, so a run of this one gains nothing by them."""
MODEL_VERSION: Final = 3
"""The same for a change to the model's class, adapters or arithmetic."""


@dataclass(frozen=True)
class _Since:
    """A boolean attribute that is true from this version on."""

    version: int

    def __get__(self, rules: DataRules | ModelRules | None, _owner: type) -> bool:
        return rules is not None and rules.version >= self.version


@dataclass(frozen=True)
class DataRules:
    """How a run of this `data_version` turns files into examples."""

    version: int

    detects_lfs_pointers = _Since(2)
    """A Git LFS pointer is refused, and not read as data."""
    reads_label_tables = _Since(2)
    """A table such as metadata.csv gives the labels of an image folder."""
    reads_questions_and_answers = _Since(2)
    """Columns of questions and answers are a layout if no other fits."""
    reads_annotations = _Since(2)
    """Preference pairs, ratings, media columns and `loss_mask` are interpreted, and not ignored."""
    standardises_chats = _Since(2)
    """Other spellings of messages and tools are converted, and a JSON array of messages is one chat."""
    trains_replies_as_generated = _Since(2)
    """A reply is rendered and tokenised as at inference, and the run records its stop tokens."""
    detects_formats_by_content = _Since(3)
    """Web archives and token files are recognised by their first bytes."""
    skips_companion_files = _Since(3)
    """Indexes and other files that accompany the data are not read as data."""
    finds_lone_text_column = _Since(3)
    """A table that fits no layout is read by its only column of text."""
    mixes_streamed_files = _Since(3)
    """A learner reads several shards in turn, even of a source that has few."""
    samples_streams_by_size = _Since(3)
    """A stream's sample is spread over its bytes, and not taken from the starts of its parts."""
    skips_unused_columns = _Since(3)
    """Streaming does not fetch the Parquet columns that no layout reads."""
    reads_unquoted_tsv = _Since(4)
    """A quotation mark in a TSV file may be ordinary text."""
    normalises_labels = _Since(4)
    """Image labels get one spelling, and placeholders and lists written as text are no classes."""
    finds_texts_by_content = _Since(4)
    """A classifier's text columns need no spaces, and a column of prompts is no label."""
    validates_on_random_sample = _Since(4)
    """The validation sample is random, and not evenly spaced."""
    validates_fully_at_end = _Since(4)
    """A classifier's final figures cover all validation examples."""
    reads_nested_columns = _Since(5)
    """A column name with dots is a path into a record."""
    reads_non_ascii_numbers = _Since(5)
    """A numeric label in other digits equals its ASCII spelling."""
    stratifies_validation = _Since(5)
    """Rows are held out and sampled class by class."""
    keeps_copies_together = _Since(6)
    """Copies of a row or document are all in training or all in validation."""
    records_system_prompt = _Since(6)
    """The run records a system prompt that all examples share."""
    splits_by_content = _Since(7)
    """Unless it is streamed, a row is held out and sampled by its own content, and not by its position."""
    keeps_groups_together = _Since(8)
    """The rows of one question or conversation are on one side, whatever their class or the common system prompt."""
    sites_inherit_flags = _Since(8)
    """The run's layout and columns are the defaults of a site with private data."""
    divides_tasks = _Since(9)
    """An assistant's greeting is no question, and nor is a prompt with which many conversations begin."""
    keeps_prompt_tokens = _Since(10)
    """Every completion and reply follows the tokens that its prompt has alone, whatever the prompt ends with."""
    trains_json_values = _Since(11)
    """A table's dates are ISO text, and the arguments of a tool call are a JSON object."""
    refuses_doubtful_labels = _Since(11)
    """A column `label` that may hold two classes, and not ratings, needs `--label-column`."""
    excludes_validation_rows = _Since(11)
    """Rows and documents of supplied validation data are left out of training."""
    fits_context = _Since(11)
    """Without `--context`, the context grows until the rows fit."""
    finds_joined_split_names = _Since(12)
    """Names such as `TestSet` and `holdout` mark splits, as do those of a workbook's sheets."""
    reads_split_columns = _Since(12)
    """A column with values such as `train` and `test` marks the split of each row."""
    limits_skipped_rows = _Since(12)
    """A source is refused if many of its rows cannot be used."""
    excludes_sampled_rows = _Since(12)
    """A stream does not train on copies of the rows that it holds out."""
    checks_whole_encoding = _Since(12)
    """A file that is UTF-8 throughout is not read in the encoding of the others."""
    orders_pairs_by_meaning = _Since(12)
    """The columns of a pair of texts are ordered by their names, and not by their position."""
    fits_context_by_split = _Since(12)
    """The context fits the supplied validation rows, however many training rows there are."""
    keeps_multi_label_heads = _Since(12)
    """The kept head of a multi-label classifier still scores each label on its own."""
    reads_records_by_id = _Since(13)
    """A JSON object may map IDs to records."""


@dataclass(frozen=True)
class ModelRules:
    """How a run of this `model_version` builds, trains and saves a pretrained model."""

    version: int

    loads_whole_checkpoint = _Since(2)
    """A multimodal model keeps all its towers and companion files."""
    targets_lora_by_structure = _Since(2)
    """A language model gets its adapters by the structure of its text layers."""
    trains_special_tokens = _Since(2)
    """LoRA also trains the embedding rows that special tokens and stop tokens need."""
    validates_in_training_precision = _Since(2)
    """Otherwise validation is in fp32."""
    autocasts_experts = _Since(2)
    """Stacked experts follow autocast."""
    casts_frozen_weights = _Since(2)
    """Otherwise a model of 16 bits computes in its stored type."""
    refuses_faulty_models = _Since(2)
    """A model that cannot predict the next token is an error, and not a warning."""
    keeps_trained_heads = _Since(3)
    """A head of the checkpoint that fits the data is kept."""
    merges_changed_models = _Since(3)
    """The result of LoRA is a merged model if its adapter would not load on the base."""
    freezes_unsaved_tensors = _Since(3)
    """Parameters that `save_pretrained` leaves out do not train."""
