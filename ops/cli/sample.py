"""`isles sample`: generate text with a trained model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from isles.ops.admin.export import local_settings
from isles.ops.cli.options import Number
from isles.proto.errors import UsageError
from isles.workers.tasks.base import BUILT_IN_TASKS, PRETRAINED
from isles.workers.tasks.sharing import adopt

if TYPE_CHECKING:
    from torch import Tensor, nn


DEFAULT_RUN_DIR: Final = Path("runs/demo")
MODEL_FILE: Final = "model.safetensors"


def build(name: str) -> click.Command:

    @click.command(name)
    @click.option(
        "--run-dir",
        default=None,
        type=click.Path(path_type=Path),
        metavar="DIR",
        help=f"Use its model.safetensors.  [default: {DEFAULT_RUN_DIR}]",
    )
    @click.option(
        "--model",
        default=None,
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="Use this file of `isles export`.",
    )
    @click.option(
        "--prompt",
        default="def ",
        show_default=True,
        metavar="TEXT",
        help="The beginning of the text, the user's message after training on chats, or an image file to classify.",
    )
    @click.option("--chat-template", default="", metavar="FILE", help="Copy of the run's chat template, with --model.")
    @click.option("--trust-remote-code", is_flag=True, help="Run Python code that comes with the base model.")
    @click.option(
        "--num-tokens",
        type=Number(1),
        default=400,
        show_default=True,
        metavar="N",
        help="Number of tokens to generate.",
    )
    @click.option(
        "--temperature", default=0.7, show_default=True, metavar="X", help="Sampling temperature; 0 is greedy."
    )
    @click.option(
        "--seed",
        type=Number(0),
        default=1,
        show_default=True,
        metavar="N",
        help="Random seed for sampling.",
    )
    @click.option(
        "--device", default="auto", show_default=True, metavar="DEVICE", help="auto, cpu, cuda, cuda:N or mps."
    )
    @click.option(
        "--task",
        default="gpt",
        show_default=True,
        metavar="gpt|MODULE:FUNCTION",
        help="Task that the model was trained on. Custom code runs only if it is named here.",
    )
    def sample(**options: Any) -> int:
        """Print a prompt and the trained model's continuation."""
        if options["run_dir"] is not None and options["model"] is not None:
            raise click.UsageError("give either --run-dir or --model")
        if not options["temperature"] >= 0:
            raise click.UsageError("--temperature must be at least 0")
        try:
            options["prompt"].encode()
        except UnicodeEncodeError:
            raise click.UsageError("--prompt must be text in UTF-8") from None
        path = options["model"] or (options["run_dir"] or DEFAULT_RUN_DIR) / MODEL_FILE
        if path.is_dir():
            raise click.UsageError(f"--model {path} is a folder: use `isles sample RUN`, or load it with transformers")
        try:
            for piece in continuation(path, **{key: options[key] for key in SAMPLING}):
                click.echo(piece, nl=False)
        except KeyboardInterrupt:
            click.echo()
            raise
        click.echo()
        return 0

    return sample


SAMPLING: Final = (
    "prompt",
    "num_tokens",
    "temperature",
    "seed",
    "device",
    "task",
    "trust_remote_code",
    "chat_template",
)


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
) -> Iterator[str]:
    """Stream the prompt and its continuation. Raises UsageError for an invalid file or the wrong task."""
    description, tensors = read_parameters(path)
    trained_on = description.get("task")
    settings = description["task_settings"]
    if task in BUILT_IN_TASKS and trained_on == PRETRAINED:
        own = local_settings(path.parent, chat_template=chat_template) | {"trust_remote_code": trust_remote_code}
        task, settings = PRETRAINED, adopt(settings, own)
        if not settings["model"]:
            raise UsageError(f"{path} was trained from a local model. Use `isles sample RUN`, which knows its path.")
    if trained_on != task:
        raise UsageError(
            f"{path} was trained on the task {trained_on!r}: pass --task {trained_on} if you trust that code"
        )

    from isles.workers.tasks.discovery import load_task
    from isles.workers.tensors.device import choose_device

    loaded_task = load_task(task, settings)
    model = loaded_task.build_model(int(description["seed"]))
    load_parameters(model, tensors, path)
    model = model.to(choose_device(device)).eval()
    text = loaded_task.sample(model, prompt, num_tokens, temperature=temperature, seed=seed)
    pieces = iter([text] if isinstance(text, str) else text)
    yield prompt + next(pieces, "")  # print nothing until the prompt is accepted
    yield from pieces


def read_parameters(path: Path) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Read the metadata and tensors of an exported file. Raises UsageError."""
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    from isles.ops.admin.export import read_description

    description = read_description(path)
    try:
        return description, load_file(path)
    except (SafetensorError, OSError) as error:
        raise UsageError(f"{path} is not a readable safetensors file: {error}") from error


def load_parameters(model: nn.Module, tensors: Mapping[str, Tensor], path: Path) -> None:
    """Load tensors by name. Frozen parameters may be absent, since the seed determines them.

    Raises UsageError if the tensors do not match the model.
    """
    from isles.workers.tensors.names import renamer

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
