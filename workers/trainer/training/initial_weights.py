"""Start a run with a safetensors file as version 0. Loading it never executes code.

The file must contain every synchronised tensor in the model's shape and dtype, and no unknown ones. A mismatch is
reported by name before anything is sent.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from isles.proto.client.connection import Connection
from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ManifestMismatchError, RefusedError, UsageError
from isles.proto.messages import Message, Stored
from isles.proto.observability.logs import make_logger
from isles.proto.run.manifest import Manifest
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner.comm.join_progress import JoinProgress
from isles.workers.learner.comm.labels import stated_labels
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.session.join import check_new_run, offer_first_version
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import ModelTensors, describe
from isles.workers.learner.tensors.names import renamer
from isles.workers.trainer.training.run_plan import plan_budget, plan_epochs, plan_sync, shared_tokens, site_tokens
from isles.workers.trainer.training.run_task import founding_task_settings, make_task, own_task_settings, task_name
from isles.workers.trainer.training.step_count import token_unit
from isles.workers.trainer.training.tensor_files import TYPES

WELCOME_SECONDS: Final = 30.0
"""Longest wait for WELCOME, which does not depend on the model's size."""


def start_run(
    config: Config, weights: Path | None, connection: Connection, *, address: str, timeout_seconds: float
) -> Manifest:
    """Start a run with the weights of a file as version 0, and return the model's manifest.

    `config` has the sections run, sync, task and worker. Without a file, version 0 is what a worker would build.

    Raises:
        UsageError: If the file or a setting (ConfigError) is invalid.
        ManifestMismatchError: If the weights belong to another model.
        RefusedError: If the broker already has a run.
        UnreachableError: If the broker does not answer in time.
    """
    welcome_seconds = min(WELCOME_SECONDS, timeout_seconds)
    welcome = connection.wait_for_welcome(welcome_seconds, address=address).welcome
    if welcome.run_record is not None:
        raise RefusedError(f"The broker at {address} has a run already. Use a broker with an empty store.")
    run = config.section("run", RunSettings)
    task = make_task(None, task_name(config), own_task_settings(config))
    budget = plan_budget(config, task)
    model = task.build_model(run.seed)
    if weights is not None:
        load_weights(model, weights)
    new_run = NewRun(
        run.id,
        plan_sync(config, task, budget),
        budget,
        run.seed,
        task_name(config),
        founding_task_settings(task),
        task.corpus_digest,
        private_data=task.private_data,
        epochs=plan_epochs(config, task) if task.private_data else None,
        tokens_per_epoch=site_tokens(task),
        labels=stated_labels(model),
        stretch_tokens=shared_tokens(task),
        token_unit=token_unit(task),
    )
    tensors, log = describe(model), make_logger("operator", "init")
    manifest, traffic = new_run.manifest(tensors), connection.client.traffic
    progress = JoinProgress("uploading the parameters", len(manifest.fragments), traffic, SystemClock(), log)

    def ask(message: Message, payload: bytes | None = None) -> Message:
        reply = connection.ask_and_wait(message, timeout_seconds, address=address, payload=payload)
        progress.num_done += isinstance(reply, Stored)
        progress.log_if_due()
        return reply

    if not check_new_run(new_run, manifest, ask, log):
        raise RefusedError(f"Another process has just started a run at {address}. These weights were not used.")
    new_run = new_run.with_sketches(tensors, manifest)
    if fault := offer_first_version(FlatModel(tensors, manifest), new_run.record(manifest), ask):
        raise RefusedError(f"The broker at {address} rejected INIT: {fault}")
    connection.start()
    if connection.wait_for_welcome(timeout_seconds, address=address).welcome.run_record != new_run.record(manifest):
        raise RefusedError(f"Another process has just started another run at {address}. These weights were not used.")
    return manifest


@torch.no_grad()
def load_weights(model: nn.Module, path: Path) -> None:
    """Copy the tensors of a safetensors file into a model by name, one at a time.

    A tied tensor may appear under any of its names. Frozen parameters are optional, but must equal the model's, since
    every worker builds them itself. After an error the model may be partly loaded.

    Raises:
        UsageError: If the file is unreadable or has non-finite values.
        ManifestMismatchError: If a tensor does not match the model. The first one is named.
    """
    with _open(path) as file:
        given = set(file.keys())
        tensors, rename = describe(model, given), renamer(model, given)
        own: dict[str, torch.Tensor] = {rename(key): one for key, one in model.state_dict(keep_vars=True).items()}
        for name in sorted(given - own.keys()):
            raise _mismatch(path, name, "is not in the model")
        for name in sorted(given):
            _check_form(path, name, file.get_slice(name), own[name])
        for name in _missing(tensors, given):
            raise _mismatch(path, name, "is missing in the file")
        seen: set[str] = set()
        for name in sorted(given):
            owner = tensors.aliases.get(name, name)
            _load(path, name, file.get_tensor(name), own[name], _role(tensors, owner), is_second=owner in seen)
            seen.add(owner)


def _missing(tensors: ModelTensors, given: set[str]) -> Iterator[str]:
    """Yield the synchronised tensors and merged buffers that the file lacks under every alias.

    Masks and the like are optional, since earlier releases did not export them.
    """
    owners = {tensors.aliases.get(name, name) for name in given}
    for spec in sorted(tensors.specs, key=lambda spec: spec.name):
        if (spec.is_synchronised or spec.is_merged_buffer) and spec.role != "buffer_bits" and spec.name not in owners:
            yield spec.name


def _role(tensors: ModelTensors, owner: str) -> str:
    return next((spec.role for spec in tensors.specs if spec.name == owner), "buffer_skip")


def _check_form(path: Path, name: str, given: Any, own: torch.Tensor) -> None:
    shape, dtype = tuple(given.get_shape()), TYPES.get(given.get_dtype())
    if shape != tuple(own.shape):
        raise _mismatch(path, name, f"has the shape {shape}, the model has {tuple(own.shape)}")
    if dtype != own.dtype:
        wanted = str(own.dtype).removeprefix("torch.")
        raise _mismatch(path, name, f"has the type {given.get_dtype()}, the model has {wanted}: convert the file first")


def _load(path: Path, name: str, given: torch.Tensor, own: torch.Tensor, role: str, *, is_second: bool) -> None:
    if (
        role not in ("buffer_skip", "buffer_bits")
        and given.is_floating_point()
        and not bool(torch.isfinite(given).all())
    ):
        raise UsageError(f"Cannot start from {path}: tensor {name!r} holds NaN or infinity.")
    if role == "frozen" and not torch.equal(given, own.cpu()):
        raise _mismatch(
            path, name, "is frozen in the model and has other values there; every worker builds frozen values itself"
        )
    if is_second and not torch.equal(given, own.cpu()):
        raise _mismatch(path, name, "is tied to another tensor in the model and has other values than that one")
    if role != "frozen":
        own.copy_(given)


def _mismatch(path: Path, name: str, what: str) -> ManifestMismatchError:
    return ManifestMismatchError(f"{path} has weights of another model: tensor {name!r} {what}")


@contextmanager
def _open(path: Path) -> Iterator[Any]:
    try:
        with safe_open(path, framework="pt", device="cpu") as file:
            yield file
    except FileNotFoundError:
        raise UsageError(f"there is no file {path}") from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}") from error
    except SafetensorError as error:
        raise UsageError(
            f"{path} is not a safetensors file ({error}). Convert the weights to that format first."
        ) from error
