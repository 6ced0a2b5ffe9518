"""Create a run whose initial parameters are existing weights."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from isles.ops.admin.change import BUDGET_KEYS
from isles.ops.admin.export import read_description, write_parameters
from isles.ops.admin.reconfigure import read_record
from isles.ops.admin.recorded_config import as_overrides, local_inputs
from isles.ops.admin.rescue import find_rescue
from isles.ops.launcher.prepare import derived_keys
from isles.ops.launcher.run_config import bind_to_folder
from isles.ops.launcher.temporary_broker import temporary_broker
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.run_dir import RunFolder, State, atomic_write
from isles.ops.settings import section_models
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.config.settings import RunSettings
from isles.proto.errors import UsageError
from isles.proto.runtime.advice import advised
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.sharing import ALWAYS_RECORDED
from isles.workers.trainer.training.run_task import make_task, task_name
lazy from isles.proto.run.manifest import Manifest
lazy from isles.workers.trainer.training.initial_weights import start_run


def init_folder(run_dir: Path, config: Config, weights: Path, timeout: float, *, has_port: bool) -> Manifest:
    """Create a run in a folder, ready for `isles up`. Raises UsageError if the folder has one."""
    with RunFolder(run_dir) as folder:
        if read_record(folder.store) is not None:
            raise UsageError(
                f"{run_dir} has a run already. Resume it with `isles up --run-dir {run_dir}`, or use another folder."
            )
        with temporary_broker(folder, timeout) as endpoint:
            manifest = init_broker(endpoint, config, weights, timeout)
        state = State()
        bound = bind_to_folder(folder, state, config, has_port=has_port)
        folder.write_state(state)
        atomic_write(folder.config, bound.to_toml(derived_keys(bound)))
    return manifest


def init_broker(endpoint: BrokerEndpoint, config: Config, weights: Path | None, timeout: float) -> Manifest:
    """Create a run on a broker that has none."""
    connection = endpoint.connect("init")
    try:
        return start_run(config, weights, connection, address=endpoint.address, timeout_seconds=timeout)
    finally:
        connection.close()


@contextmanager
def open_weights(source: Path, requested: Config, say: Callable[[str], None]) -> Iterator[tuple[Path, Config]]:
    """Yield the weights of a file or a checkpoint folder as a file, and the new run's settings. Raises UsageError."""
    if not source.is_dir():
        yield source, with_settings_of(source, requested)
        return
    if (rescue := find_rescue(source)) is None:
        raise UsageError(f"{source} is not a worker's checkpoint folder. Pass one, or a file from {advised('export')}.")
    say(rescue.describe())
    record, own = rescue.parameters.record, local_inputs(requested)
    if not record.task:
        raise UsageError(
            f"A script has trained the run {record.run}. Use {advised('export')}, and load its file there."
        )
    make_task(record, task_name(requested), own)  # refuses another model, other data, and code that was not named
    settings = rescue.next_settings(own)
    if BUDGET_KEYS & requested.stated.keys():
        settings = {key: value for key, value in settings.items() if key not in BUDGET_KEYS}
    elif not rescue.remaining:
        raise UsageError(f"The run {record.run} had reached its budget. Give the new one --tokens or --epochs.")
    models = {name: type(section) for name, section in requested.sections.items()}
    config = resolve(models, earlier=as_overrides(settings), flags=requested.stated.values())
    with TemporaryDirectory(prefix="isles-") as temporary:
        write_parameters(rescue.parameters, file := Path(temporary, "checkpoint.safetensors"))
        yield file, config


def with_settings_of(weights: Path, requested: Config) -> Config:
    """Fill in unset gpt task settings from the metadata of a weights file written by isles."""
    try:
        description = read_description(weights)
    except UsageError:
        return requested
    needed = description["task_settings"]
    task = requested.section("run", RunSettings).task
    if description["task"] != task or not kind_of(task).is_shaped_by_settings:
        return requested
    if not isinstance(needed, dict):
        return requested
    earlier = [
        Override(f"task.{name}", value, str(weights), is_text=False)
        for name, value in needed.items()
        if name in ALWAYS_RECORDED
    ]
    return resolve(section_models(), earlier=earlier, flags=requested.stated.values())
