"""Check that this machine and the hosts can run what `isles up` was asked for."""

from collections.abc import Mapping

import click

from isles.brokers.settings import BrokerSettings
from isles.ops.hosts.logins import Logins
from isles.ops.launcher.demo import is_make_demo
from isles.ops.launcher.gpus import count_gpus, idle_notice, sharing_warning
from isles.ops.launcher.host_settings import check_hosts
from isles.ops.launcher.run_config import all_times
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings
from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.config.timeouts import check_times
from isles.workers.trainer.tasks.discovery import check_task
from isles.workers.trainer.tasks.hf_versions import check_hf_versions
from isles.workers.trainer.training.run_task import task_kind


def check_machine(config: Config, worker_settings: Mapping[str, str]) -> None:
    """Check this machine's libraries, and warn of work for which it lacks GPUs, or of GPUs without work."""
    up = config.section("up", UpSettings)
    if task_kind(config).needs_model:
        check_hf_versions()
        if up.hosts and up.has_evaluator and not count_gpus():
            click.echo("validation: on this machine, without a GPU; for a large model add --no-evaluator", err=True)
    if notice := idle_notice(config):
        click.echo(notice, err=True)
    if not is_make_demo(config) and (warning := sharing_warning(config, worker_settings)):
        click.echo(f"warning: {warning}", err=True)


def check_before_launch(config: Config, folder: RunFolder, logins: Logins, *, has_script: bool) -> None:
    """Check the task, the timeouts, the hosts and the disk, which matter only if processes will start."""
    check_task(config.section("run", RunSettings).task)
    check_times(all_times(config, has_script=has_script))
    check_hosts(config, logins)
    folder.check_disk_space(config.section("broker", BrokerSettings).disk_free_bytes_min)
