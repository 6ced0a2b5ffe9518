"""Plan for a transformers model, built from its config on the meta device."""

from __future__ import annotations

import torch

from isles.ops.planning.capacity.settings import PlanSettings
from isles.proto.manifest import Manifest
from isles.proto.run_record import SyncSettings
from isles.proto.sizing import ModelSize, choose_num_fragments
from isles.workers.models.pretrained import ModelSource
from isles.workers.tensors.inspection import describe


def with_model(settings: PlanSettings, source: ModelSource) -> PlanSettings:
    """Fill in the model's sizes, and the H and P of a new run unless they were given. Reads no weights."""
    config = source.config
    with torch.device("meta"):
        model = source.load(config, torch.float32, from_scratch=True)
    tensors = describe(model, allow_meta=True)
    given, sync, count = settings.model_fields_set, SyncSettings(), settings.num_fragments
    if "num_fragments" not in given:
        count = choose_num_fragments([spec.num_values for spec in tensors.specs if spec.is_synchronised], sync)
    size = ModelSize.of(Manifest.build(tensors.specs, tensors.aliases, count))
    return settings.model_copy(
        update={
            "parameters": size.num_values,
            "largest_fragment": size.largest_values,
            "num_fragments": count,
            "interval_steps": settings.interval_steps if "interval_steps" in given else sync.interval_steps,
        }
    )
