"""Plan for a transformers model, built from its config on the meta device."""

from collections.abc import Mapping

from isles.ops.planning.capacity.settings import PlanSettings
from isles.proto.rules.sizing import ModelSize, split_model
from isles.proto.run.record import Scalar, SyncSettings
from isles.workers.learner.optimizers.step_scaling import rate_limit
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.tasks.base import PRETRAINED
from isles.workers.trainer.tasks.configured import MicroBatchTask
from isles.workers.trainer.tasks.discovery import load_task


def planned_task(settings: Mapping[str, Scalar]) -> MicroBatchTask:
    """Return the task of `--model`, without data. Reads no weights."""
    task: MicroBatchTask | None = load_task(PRETRAINED, settings).micro_batching
    assert task is not None
    return task


def with_model(settings: PlanSettings, task: MicroBatchTask) -> PlanSettings:
    """Fill in the trained tensors' sizes and rate, and the H and P of a new run unless they were given."""
    tensors = describe(task.build_meta_model(), allow_meta=True)
    given, sync = settings.model_fields_set, SyncSettings()
    if "num_fragments" in given:
        sync = sync.model_copy(update={"num_fragments": settings.num_fragments})
    manifest = split_model(tensors.specs, tensors.aliases, sync)
    size = ModelSize.of(manifest)
    return settings.model_copy(
        update={
            "parameters": size.num_values,
            "largest_fragment": size.largest_values,
            "learning_rate": task.schedule.peak,
            "rate_limit": rate_limit(manifest),
            "num_fragments": manifest.num_parameter_fragments,
            "interval_steps": settings.interval_steps if "interval_steps" in given else sync.interval_steps,
        }
    )
