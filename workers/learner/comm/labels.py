"""Find the label names that a model states, and compare them with the run's.

Learners that number their labels differently have models of the same shape, whose gradients oppose each other.
"""

from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Final

from torch import nn

from isles.proto.errors import ManifestMismatchError, shown
from isles.proto.observability.logs import Logger
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import LABELS_CHARACTERS_MAX, RunRecord
from isles.proto.run.strictness import CHECKS_0_15
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.task_names import BUILT_IN_TASKS
from isles.workers.learner.tensors.local_tensors import find_local_tensors

SHOWN_MAX: Final = 10
"""Label names that an error lists."""


def stated_labels(model: nn.Module, local_tensors: Sequence[str] = ()) -> str:
    """Return the value for `RunRecord.labels`. It is empty if the model names no labels, or keeps its head local."""
    # Only `vars` is safe here: a module's own `__getattr__` may warn or raise.
    attributes = (vars(module) for module in model.modules())
    names = next(filter(None, map(_names_in, attributes)), [])
    if not names or (local_tensors and not _has_shared_head(model, len(names), local_tensors)):
        return ""
    text = "\n".join(name.replace("\n", " ") for name in names)
    if len(text) <= LABELS_CHARACTERS_MAX:
        return text
    rest = f"\n(more, with digest {digest_of(text.encode())[:16]})"
    return text[: LABELS_CHARACTERS_MAX - len(rest)] + rest


def check_labels(record: RunRecord, own: str, log: Logger, *, resumes: bool) -> None:
    """Raise ManifestMismatchError if the run has other labels, or if those of a new site cannot be compared.

    In a run without names, two later sites could number theirs differently. A site that `resumes` is only warned.
    """
    if own == record.labels or record.task in BUILT_IN_TASKS:  # those tasks number the labels by the run's list
        return
    if own and record.labels:
        raise ManifestMismatchError(_difference(record.run, record.labels.split("\n"), own.split("\n")))
    if PRIVATE_SITES in record.features:
        named, unnamed = ("This site's model", "the run") if own else ("The run", "this site's model")
        listed = _listed((own or record.labels).split("\n"))
        remedy = "Give every site's model an id2label" + (", and begin a new run." if own else " in this order.")
        text = f"{named} has the labels {listed}, but {unnamed} names none, so their numbers may differ. {remedy}"
        if record.strictness >= CHECKS_0_15 and not resumes:
            raise ManifestMismatchError(text)
        log.warning("labels.unchecked", text=text)


def _names_in(attributes: Mapping[str, object]) -> list[str]:
    """Read `id2label` or `label2id` from a module's attributes, or else from its config."""
    config = attributes.get("config")
    for source in (attributes, config if isinstance(config, Mapping) else getattr(config, "__dict__", {})):
        by_name = source.get("label2id")
        inverse = {str(number): name for name, number in by_name.items()} if isinstance(by_name, Mapping) else None
        for names in map(_in_order, (source.get("id2label"), inverse)):
            if any(name != f"LABEL_{number}" for number, name in enumerate(names)):  # transformers' placeholders
                return names
    return []


def _in_order(names: object) -> list[str]:
    if isinstance(names, Mapping):
        numbers = sorted((key for key in names if str(key).isdecimal()), key=int)  # JSON makes the keys text
        return [str(names[number]) for number in numbers]
    return list(map(str, names)) if isinstance(names, list | tuple) else []


def _has_shared_head(model: nn.Module, num_labels: int, local_tensors: Sequence[str]) -> bool:
    """The head is the last matrix with a row for each label, or else the last matrix, as with a single logit."""
    matrices = [weight for weight in model.parameters() if weight.dim() > 1]
    heads = [weight for weight in matrices if len(weight) == num_labels] or matrices
    return bool(heads) and all(tensor is not heads[-1] for tensor in find_local_tensors(model, local_tensors))


def _difference(run: str, expected: list[str], own: list[str]) -> str:
    number, pair = next(item for item in enumerate(zip_longest(own, expected)) if len(set(item[1])) > 1)
    here, there = ("absent" if name is None else shown(name) for name in pair)
    return (
        f"The labels of this worker's model differ from those of run {run}: label {number} is {here} here and {there} "
        f"in the run. Use the run's labels in the model and the data, even those that this data lacks, in this order: "
        f"{_listed(expected)}."
    )


def _listed(names: Sequence[str]) -> str:
    rest = f" and {len(names) - SHOWN_MAX} more" if len(names) > SHOWN_MAX else ""
    return ", ".join(map(shown, names[:SHOWN_MAX])) + rest
