"""`isles sample`: generate text with a trained model."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import click

from isles.ops.admin.best_model import chosen_model
from isles.ops.admin.export import open_parameters, write_parameters
from isles.ops.admin.rollback import is_model_outdated
from isles.ops.admin.sampling import continuation
from isles.ops.cli.options import Number
from isles.ops.launcher.temporary_broker import live_broker
from isles.ops.run_dir import RunFolder
from isles.workers.trainer.training.saved_models import MODEL_FILE

DEFAULT_RUN_DIR: Final = Path("runs/demo")
FETCH_SECONDS: Final = 120.0
"""Time without progress after which fetching the weights fails, as in `isles export`."""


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
    @click.option("--best", "wants_best", is_flag=True, help="Use the model in RUN/models/best, not the last.")
    @click.option(
        "--prompt",
        default="def ",
        show_default=True,
        metavar="TEXT",
        help="The beginning of the text, the user's message after training on chats, or an image file to classify.",
    )
    @click.option("--system", metavar="TEXT", help="System prompt.  [default: the one that all training examples had]")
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
        for flag in ("prompt", "system"):
            try:
                (options[flag] or "").encode()
            except UnicodeEncodeError:
                raise click.UsageError(f"--{flag} must be text in UTF-8") from None
        run_dir = None if options["model"] else options["run_dir"] or DEFAULT_RUN_DIR
        path = options["model"] if run_dir is None else run_dir / MODEL_FILE
        if kept := chosen_model(run_dir or path, wants_best=options["wants_best"]):
            run_dir, path = kept.run_dir, kept.file
        if path.is_dir():
            raise click.UsageError(f"--model {path} is a folder: use `isles sample RUN`, or load it with transformers")
        try:
            with nullcontext(path) if kept or run_dir is None else _current_model(RunFolder(run_dir)) as file:
                for piece in continuation(file, run_dir=run_dir, **{key: options[key] for key in SAMPLING}):
                    click.echo(piece, nl=False)
        except KeyboardInterrupt:
            click.echo()
            raise
        click.echo()
        return 0

    return sample


@contextmanager
def _current_model(folder: RunFolder) -> Iterator[Path]:
    """Yield the run's saved model or, if a rollback has undone that, a temporary export of its present weights."""
    if not is_model_outdated(folder):
        yield folder.model
        return
    click.echo("The run was rolled back since its model was saved. Using its present weights.", err=True)
    with TemporaryDirectory(prefix="isles-") as temporary:
        source = live_broker(folder.path, FETCH_SECONDS) or folder.path
        with open_parameters(source, FETCH_SECONDS) as (parameters, _):
            write_parameters(parameters, file := Path(temporary, MODEL_FILE))
        yield file


SAMPLING: Final = (
    "prompt",
    "system",
    "num_tokens",
    "temperature",
    "seed",
    "device",
    "task",
    "trust_remote_code",
    "chat_template",
)
