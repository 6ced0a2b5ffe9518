"""Compare what the manifest does not show with the run's: the LoRA scale, token IDs, template, RoPE and data.

Learners that differ in these have tensors of the same shapes, so they would merge into a wrong model without an error.
Only effective values are compared, never a whole config, which changes with a library's release.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from torch import nn

from isles.proto.errors import IslesError, ManifestMismatchError, SameBatchesError, printable
from isles.proto.messages import DrawConflict
from isles.proto.run.record import RunRecord
from isles.proto.run.script_differences import REMEDIES, ROPE, TEMPLATE, differing
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.tensors.local_tensors import find_local_tensors
from isles.workers.learner.tensors.names import named_tensors
from isles.workers.learner.tensors.sketches import is_same_model

LORA_SCALE: Final = "lora_scale"
VOCABULARY: Final = "vocabulary"
REFUSALS: Final = {
    LORA_SCALE: "This worker's LoRA scale is {own}, but that of run {run} is {expected}, so the same weights would "
    "mean another model. Give every worker the same lora_alpha, r, alpha_pattern and use_rslora.",
    VOCABULARY: "This worker's tokenizer has other token IDs than that of run {run}: {own} here, and {expected} in "
    "the run. Load the same tokenizer on every worker, and add tokens in the same order.",
}
"""Key of `RunRecord.fingerprints` -> the error for another value. Runs store the values, so their form is fixed."""
REFERENCE: Final = "reference model"
ADALORA: Final = "AdaLoRA"
SYNCED_REFERENCE: Final = "sync_ref_model"
ONE_WORKER_ONLY: Final = {
    ADALORA: "each would prune by its own steps and scores, and the adapter would miss its rank. Use LoraConfig, or "
    "set init_r to target_r",
    SYNCED_REFERENCE: "each would update its own reference model by its own steps. Set sync_ref_model=False",
}
"""What several workers cannot share -> why, and the remedy. The fingerprint is the ID of the worker that does it."""


def short_digest(value: object) -> str:
    """Return 64 bits of the digest of a JSON value."""
    return digest_of(json.dumps(value).encode())[:16]


def model_fingerprints(tensors: ModelTensors, local_tensors: Sequence[str], tokenizer: Any) -> dict[str, str]:
    """Return the value for `RunRecord.fingerprints`. Without `tokenizer`, one that the model holds is used."""
    tokenizer = find_tokenizer(tokenizer, *tensors.model.modules())
    found = {LORA_SCALE: _lora_scale(tensors), VOCABULARY: _vocabulary(tokenizer, tensors.model, local_tensors)}
    return {key: value for key, value in found.items() if value}


def check_fingerprints(record: RunRecord, own: Mapping[str, str]) -> None:
    """Raise ManifestMismatchError if this learner and the run state different values for something."""
    for key, value in own.items():
        if (expected := record.fingerprints.get(key, value)) != value:
            raise ManifestMismatchError(REFUSALS[key].format(run=record.run, own=value, expected=expected))


def check_corpus(record: RunRecord, digest: str) -> None:
    """Raise ManifestMismatchError if this learner and the run state different digests of their shared data."""
    if digest and record.corpus_digest and digest != record.corpus_digest:
        raise ManifestMismatchError(
            f"This worker's corpus_digest is {digest[:12]}, but that of run {record.run} is "
            f"{record.corpus_digest[:12]}. Give every worker the same data, or pass private_data=True."
        )


def check_script(record: RunRecord, script: Mapping[str, str]) -> None:
    """Raise ManifestMismatchError if a learner's `script_fingerprints` give the same weights another meaning."""
    # Learners with token IDs of their own may have their own templates, and a second stage may extend the context.
    is_binding = {TEMPLATE: VOCABULARY in record.fingerprints, ROPE: not record.past_budgets}
    for key in filter(is_binding.get, differing(record.fingerprints, script)):
        raise ManifestMismatchError(
            f"This worker's {key} is {script[key]}, but that of run {record.run} is "
            f"{printable(record.fingerprints[key])}, so the workers would train different models. On every worker, "
            f"{REMEDIES[key]}."
        )
    unequal = {key for key, value in script.items() if record.fingerprints.get(key, value) != value}
    for key in sorted(unequal & ONE_WORKER_ONLY.keys()):
        first = printable(record.fingerprints[key])
        raise ManifestMismatchError(
            f"Only one worker can train with {key}, and in run {record.run} that is {first}. With several, "
            f"{ONE_WORKER_ONLY[key]}, in a new run. To take over from that worker, pass learner={first!r}."
        )
    may_differ = REFERENCE not in unequal or record.past_budgets  # a second stage may start from the first one's result
    if not (may_differ or is_same_model(script[REFERENCE], record.fingerprints[REFERENCE])):
        raise ManifestMismatchError(
            f"This worker's reference model has other weights than that of run {record.run}, so the workers would "
            "minimise different losses. Give every worker the same model, or pass the same ref_model."
        )


def conflict_error(learner: str, conflict: DrawConflict, ordered_set: str) -> IslesError:
    """Return the error for a learner whose draws cannot go with another's. `ordered_set` is a line of its code."""
    other = conflict.learner
    if conflict.kind == "set_order":
        return ManifestMismatchError(
            f"Worker {learner} takes the order of a set at {ordered_set}, and has another hash seed than {other}. "
            "They could number their classes differently. Start every worker with PYTHONHASHSEED=0, or use sorted()."
        )
    if conflict.kind == "split":
        return ManifestMismatchError(
            f"Worker {learner} trains on only a part of the rows of {other}, and on others besides, so they could "
            "train on each other's validation rows. Split the data with a seed, from a sorted list of files, and "
            "before the Learner starts. If each worker is meant to have its own rows, pass private_data=True."
        )
    return SameBatchesError(
        f"Worker {learner} trains on the same batches as {other}, so it would only repeat that work. Divide the data "
        "with `loader = learner.share(loader)` or LeasedSampler, or shuffle it and call iter(loader) after the Learner "
        "has started. Set the script's seed before the start, and seed a generator or a stream of your own with "
        "learner.data_seed. If the script reads token shards in order, seek by `step` before each batch: see "
        '"Token shards" in docs/guides/training-loop.md. If the workers have different data with equal labels, pass '
        "private_data=True."
    )


def find_tokenizer(*holders: object) -> Any:
    """Return the first of `holders` that is a tokenizer, or has one as `tokenizer` or in its `processor`."""
    for holder in holders:
        kind = type(holder)
        if hasattr(kind, "get_vocab") and (hasattr(kind, "convert_tokens_to_ids") or hasattr(kind, "token_to_id")):
            return holder
        attributes = getattr(holder, "__dict__", {})  # a module's own `__getattr__` may warn or raise
        held = (attributes[name] for name in ("tokenizer", "processor") if attributes.get(name, holder) is not holder)
        if (found := find_tokenizer(*held)) is not None:
            return found
    return None


def _vocabulary(tokenizer: Any, model: nn.Module, local_tensors: Sequence[str]) -> str:
    """Describe the token IDs, unless their embeddings are local. Those are the table of the nearest size."""
    if tokenizer is None:
        return ""
    try:
        pairs = sorted((int(number), str(token)) for token, number in tokenizer.get_vocab().items())
    except Exception:  # noqa: BLE001 - a script's own class may mean anything by this name
        return ""
    size, local = len(pairs), set(map(id, find_local_tensors(model, local_tensors)))
    tables = [(abs(one.num_embeddings - size), one) for one in model.modules() if isinstance(one, nn.Embedding)]
    nearest = min((distance for distance, _ in tables), default=0)
    if any(distance == nearest and id(table.weight) in local for distance, table in tables):
        return ""
    return f"{size} tokens with digest {short_digest(pairs)}"


def _lora_scale(tensors: ModelTensors) -> str:
    """Describe the scales of the adapters that are not local."""
    scale_of = {id(weight): scale for module in tensors.model.modules() for weight, scale in _scaled_weights(module)}
    held, names = named_tensors(tensors.model), sorted(spec.name for spec in tensors.specs)
    if not held.keys() >= set(names):  # a pipeline stage does not see the other stages' layers
        return ""
    scales = [f"{scale_of[id(held[name])]:.6g}" for name in names if id(held[name]) in scale_of]
    if len(set(scales)) <= 1:
        return scales[0] if scales else ""
    return f"{min(scales, key=float)} to {max(scales, key=float)} by layer (digest {short_digest(scales)})"


def _scaled_weights(layer: nn.Module) -> Iterator[tuple[nn.Parameter, float]]:
    """Yield a layer's adapter weights with its `scaling`, which peft keeps by adapter, and loralib as one number."""
    if (scaling := vars(layer).get("scaling")) is None:
        return
    for name, weight in layer.named_parameters():
        if isinstance(scaling, Mapping):
            scale = next((scaling[part] for part in name.split(".") if part in scaling), None)
        else:  # attention layers have a `scaling` too
            scale = scaling if name.startswith("lora_") else None
        if isinstance(scale, int | float):
            yield weight, scale
