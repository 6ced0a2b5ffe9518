"""GPU kernels from the Hugging Face Hub. They are downloaded code, so they run only under `--use-kernels`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import torch
from torch import nn

from isles.proto.errors import ConfigError, IslesError, OfflineError
from isles.workers.learner import private_names
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.trainer.data.hub_retry import is_cut_off, temporary_error


@contextmanager
def without_hub_kernels() -> Iterator[None]:
    """Keep a model that is being built from fetching a kernel by itself. It then uses its own code.

    RWKV asks for one in its constructor, and GPT-Neo when its module is imported.
    """
    download = private_names.replace("get_hub_kernel", _refuse)
    try_download = private_names.replace("has_flash_kernel", lambda *_arguments, **_options: False)
    try:
        yield
    finally:
        private_names.replace("get_hub_kernel", download)
        private_names.replace("has_flash_kernel", try_download)


def use_hub_kernels(model: nn.Module, device: torch.device, *, is_compiled: bool) -> str:
    """Replace the layers that transformers has kernels for, once. Return a sentence for the log.

    transformers' own switch replaces them again at each change between `train()` and `eval()`. That would undo
    `torch.compile`, and could need the Hub in the middle of a run.

    Raises:
        ConfigError: If the kernels cannot be downloaded or loaded.
    """
    try:
        from kernels import Mode, get_kernelized_layers, kernelize, use_kernel_mapping  # noqa: PLC0415

        with use_kernel_mapping(private_names.hub_kernel_mapping(), inherit_mapping=False):
            kernelize(model, mode=Mode.TRAINING | Mode.TORCH_COMPILE if is_compiled else Mode.TRAINING, device=device)
    except Exception as error:
        if isinstance(error, IslesError) or is_out_of_memory(error):
            raise
        cause = " ".join(str(error).split())[:300].rstrip(".")
        raise (OfflineError if is_cut_off(error) or temporary_error(error) else ConfigError)(
            f"--use-kernels cannot load the Hub's kernels for {device}: {cause}. Check the connection to the Hub, or "
            "leave out the flag."
        ) from error
    found = get_kernelized_layers(model)
    if not (count := len(found.layers) + len(found.funcs)):
        return f"--use-kernels has no effect: the Hub has no kernels for this model on {device}."
    return f"{count} layers and functions run kernels from the Hub."


def _refuse(name: str, *_arguments: object, **_options: object) -> NoReturn:
    raise FileNotFoundError(f"isles does not download the kernel {name}.")
