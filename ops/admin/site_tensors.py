"""Save the local tensors in workers' checkpoints, each learner's in a file of its own beside the shared model."""

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from safetensors import SafetensorError
from safetensors.torch import save_file

from isles.ops.admin.rescue import Rescue
from isles.proto.errors import ConfigError, UsageError
from isles.proto.observability.logs import SilentLogger
from isles.proto.run.local_tensors import recorded_patterns
from isles.proto.runtime.atomic_files import change_mode
from isles.proto.runtime.staging import staged_file
from isles.workers.learner.checkpoint import Checkpoint, read_checkpoint
from isles.workers.learner.distributed.shard_files import whole_buffers
from isles.workers.learner.tensors.local_tensors import is_local
from isles.workers.trainer.training.saving import LAYOUT


def write_local_tensors(rescue: Rescue, output: Path) -> Iterator[str]:
    """Write a file for each learner beside the export `output`, and yield messages. Raises UsageError."""
    record = rescue.parameters.record
    if not (patterns := recorded_patterns(record.task_settings)):
        return
    saved: dict[str, Checkpoint] = {}
    for folder, index in sorted(rescue.indexes.items(), key=lambda item: -item[1].num_steps):
        if index.learner in saved:  # an older copy of its folder
            continue
        owner = {"learner": index.learner, "run": index.run, "manifest_digest": index.manifest_digest}
        try:
            checkpoint = read_checkpoint(folder, **owner, log=SilentLogger(), has_local_tensors=True)
        except ConfigError as error:
            yield f"warning: {error}"
            continue
        if checkpoint is not None:
            saved[index.learner] = checkpoint
    output = output.resolve() if output.name in ("", "..") else output
    name = output.name.removesuffix(".safetensors")
    for learner, checkpoint in sorted(saved.items()):
        tensors = {key: values for key, values in whole_buffers(checkpoint).items() if is_local(key, patterns)}
        path = output.with_name(f"local-{quote(learner, safe='')}-{name}.safetensors")
        try:
            with staged_file(path) as partial:
                save_file(tensors, partial, {**LAYOUT, "run": record.run, "learner": learner})
                change_mode(partial, 0o600)
        except (OSError, SafetensorError) as error:
            raise UsageError(f"{path} cannot be written: {error}. Keep the checkpoint folder.") from error
        yield f"wrote the local tensors of worker {learner} to {path}. Keep it at that site, and load both files."
