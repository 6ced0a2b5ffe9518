"""The form of `isles plan` that runs nothing, and takes the sites and the GPU from its flags."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from isles.ops.cli.plan_trial import SECTION, with_measured_rates
from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.settings import UpSettings, section_models
from isles.proto.config.loader import Override, parse_count, resolve
from isles.proto.errors import UsageError
from isles.proto.rules.automatic import AUTOMATIC, without_fixed
from isles.proto.rules.sizing import choose_num_fragments
from isles.proto.run.record import Scalar, SyncSettings
from isles.proto.runtime.extras import require
from isles.workers.learner.settings import WorkerSettings, parse_memory
lazy from isles.ops.planning.capacity.gpu import GpuPlan, plan_gpu
lazy from isles.ops.planning.capacity.pretrained import planned_task, with_model

NUM_TENSORS: Final = 256
"""Assumed for the fragments of a model of which only the size is known."""


def plan_flags(
    stated: Sequence[Override],
    source: Mapping[str, Scalar],
    parameters: str | None,
    gpu_memory: str | None,
    *,
    measure: bool,
) -> tuple[PlanSettings, GpuPlan | None]:
    """Return the settings that the flags and the model's config give, and the plan for a GPU if its size is given."""
    if any(one.key == "task.lora_rank" for one in stated):  # adapters are fp32, so --dtype is about the frozen weights
        stated = [replace(one, key="task.dtype") if one.key == f"{SECTION}.dtype" else one for one in stated]
    given = [one for one in stated if one.key.startswith(f"{SECTION}.")]
    training, has_model = [one for one in stated if one not in given], source["model"] is not None
    if not has_model and (training or gpu_memory):
        raise UsageError(
            f"{training[0].source.removeprefix('the flag ') if training else '--gpu-memory'} needs --model."
        )
    if parameters is not None:
        given.append(Override(f"{SECTION}.parameters", str(parse_size(parameters)), "the flag --parameters"))
    settings, gpu = resolve({SECTION: PlanSettings}, flags=given).section(SECTION, PlanSettings), None
    is_published = not (has_model or parameters)
    fixed = settings.model_fields_set | ({"interval_steps"} if is_published else set())
    settings = settings.model_copy(update={"features": without_fixed(AUTOMATIC, fixed)})
    if has_model:
        settings, gpu = _plan_model(settings, source, training, gpu_memory)
    elif parameters and "num_fragments" not in fixed:
        sizes = [math.ceil(settings.parameters / NUM_TENSORS)] * NUM_TENSORS
        settings = settings.model_copy(update={"num_fragments": choose_num_fragments(sizes, SyncSettings())})
    return with_measured_rates(settings) if measure else settings, gpu


def _plan_model(
    settings: PlanSettings, source: Mapping[str, Scalar], training: Sequence[Override], gpu_memory: str | None
) -> tuple[PlanSettings, GpuPlan | None]:
    """Return `settings` with the model's sizes, and the plan for a GPU if its size is given."""
    config = resolve(section_models(), known=("task", "worker", "up"), flags=training)
    try:
        gpu_bytes = parse_memory(gpu_memory or 0)
    except ValueError:
        gpu_bytes = 0
    if gpu_memory is not None and not gpu_bytes:
        raise UsageError(f"--gpu-memory {gpu_memory:.40} is not a size. Write it with its unit, such as 24GiB.")
    require("torch", "transformers")
    task = planned_task({**config.sections["task"].model_dump(exclude_unset=True), **source})
    up = config.section("up", UpSettings)
    worker = config.section("worker", WorkerSettings).model_copy(update={"parallel": up.parallel})
    return with_model(settings, task), plan_gpu(task, worker, gpu_bytes, up.ranks) if gpu_bytes else None


def parse_size(text: str) -> int:
    """Parse `5B`, `350M` or `123456`. Raises UsageError for other forms."""
    size = parse_count(text)
    if size is None:
        raise UsageError(f"--parameters {text:.40}: write it as 350M, 5B, 1.3T or a whole number")
    return size
