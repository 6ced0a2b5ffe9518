"""Load an exported model and generate text with it."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

lazy from safetensors import SafetensorError
lazy from safetensors.torch import load_file
lazy from torch import Tensor, nn

from isles.ops.admin.export import local_settings, read_description
from isles.ops.admin.withheld import read_prompt, with_secrets
from isles.proto.errors import UsageError
from isles.proto.run.local_tensors import missing_tensors
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.sharing import WITHHELD_PROMPT, adopt, adopt_custom
lazy from isles.workers.learner.devices.selection import choose_device
lazy from isles.workers.learner.tensors.names import renamer
lazy from isles.workers.trainer.tasks.discovery import load_task


def continuation(
    path: Path,
    *,
    prompt: str,
    num_tokens: int,
    temperature: float,
    seed: int,
    device: str,
    task: str,
    trust_remote_code: bool = False,
    chat_template: str = "",
    system: str | None = None,
    run_dir: Path | None = None,
) -> Iterator[str]:
    """Stream the prompt and its continuation. Raises UsageError for an invalid file or the wrong task.

    `run_dir` is the run folder that knows the model's local files, if that is not the file's own folder.
    `system` replaces the system prompt that the run has recorded.
    """
    run_dir = run_dir or path.parent
    description, tensors = read_parameters(path)
    trained_on = str(description["task"])
    settings = with_secrets(description["task_settings"], run_dir)
    if system is None and WITHHELD_PROMPT in settings:
        system = read_prompt(run_dir)
    if kind_of(task).is_built_in and kind_of(trained_on).needs_model:
        own = local_settings(run_dir, chat_template=chat_template) | {"trust_remote_code": trust_remote_code}
        task, settings = trained_on, adopt(settings, own)
        if not settings["model"]:
            raise UsageError(f"{path} was trained from a local model. Use `isles sample RUN`, which knows its path.")
    elif not kind_of(task).is_built_in:
        own = {"trust_remote_code": True} if trust_remote_code else {}
        if "model" not in settings and (model_name := local_settings(run_dir)["model"]):
            own["model"] = model_name
        settings = adopt_custom(settings, own)
    if trained_on != task:
        raise UsageError(
            f"{path} was trained on the task {trained_on!r}: pass --task {trained_on} if you trust that code"
        )

    loaded_task = load_task(task, settings)
    if system is not None:
        if (pretrained := loaded_task.pretrained) is None or not pretrained.takes_system_prompt:
            raise UsageError("--system needs a language model that was trained with --model. Leave it out.")
        pretrained.system_prompt = system
    model = loaded_task.build_model(int(description["seed"]))
    load_parameters(model, tensors, path)
    model = model.to(choose_device(device)).eval()
    text = loaded_task.sample(model, prompt, num_tokens, temperature=temperature, seed=seed)
    pieces = iter([text] if isinstance(text, str) else text)
    yield prompt + next(pieces, "")  # print nothing until the prompt is accepted
    yield from pieces


def read_parameters(path: Path) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Read the metadata and tensors of an exported file. Raises UsageError."""
    description = read_description(path)
    if isinstance(settings := description["task_settings"], dict) and (missing := missing_tensors(settings)):
        raise UsageError(f"{path} lacks {missing}. Use the model that a site's script has saved.")
    try:
        return description, load_file(path)
    except (SafetensorError, OSError) as error:
        raise UsageError(f"{path} is not a readable safetensors file: {error}") from error


def load_parameters(model: nn.Module, tensors: Mapping[str, Tensor], path: Path) -> None:
    """Load tensors by name. Frozen parameters may be absent, since the seed determines them.

    Raises UsageError if the tensors do not match the model.
    """
    rename = renamer(model, tensors)
    keys = {rename(key): key for key in model.state_dict()}
    state = {keys.get(name, name): values for name, values in tensors.items()}
    try:
        missing, unexpected = model.load_state_dict(state, strict=False)
    except RuntimeError as error:
        raise UsageError(f"{path} does not match the model: {' '.join(str(error).split())[:300]}") from error
    names = {name for name, one in model.named_parameters() if one.requires_grad and one.numel()}
    lacking = sorted(names & set(missing))
    if lacking or unexpected:
        which = f"lacks {lacking[0]!r}" if lacking else f"has the unexpected tensor {unexpected[0]!r}"
        raise UsageError(f"{path} does not match the model: it {which}")
