"""Alternative spellings that every command accepts, applied once when the command is built."""

from pathlib import Path
from typing import Any, Final

import click

RUN_FLAG: Final = "--run-dir"
RUN_ARGUMENT: Final = "run"
ALIAS: Final = "run_folder_alias"
"""Name of the added parameter. The command's callback never sees it."""


def add_spellings(command: click.Command) -> click.Command:
    """Accept choices in any case, and the run folder both as an argument and as `--run-dir`."""
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            add_spellings(subcommand)
    for parameter in command.params:
        if isinstance(parameter.type, click.Choice):
            parameter.type.case_sensitive = False
    declared = [one for one in command.params if {RUN_FLAG, RUN_ARGUMENT} & set(one.opts)]
    if len(declared) == 1:
        _add_run_folder_alias(command, declared[0])
    return command


def _add_run_folder_alias(command: click.Command, declared: click.Parameter) -> None:
    """Add the form that the command lacks, and pass its value to the callback under the declared name."""
    if isinstance(declared, click.Option):
        command.params.append(click.Argument([ALIAS], required=False, type=declared.type, metavar="[RUN]"))
        declared.help = f"RUN, the run folder. {declared.help or ''}"
    else:
        option = click.Option([RUN_FLAG, ALIAS], type=declared.type, metavar="DIR", help="The same as RUN.")
        command.params.insert(0, option)
    callback, name = command.callback, str(declared.name)
    is_required, declared.required = declared.required, False
    assert callback is not None

    def invoke(**values: Any) -> Any:
        context, folder = click.get_current_context(), values.pop(ALIAS)
        if folder is not None:
            is_given = context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
            if is_given and Path(str(values[name])) != Path(str(folder)):
                raise click.UsageError(f"got two run folders, {values[name]} and {folder}: give only one")
            if Path(str(folder)).is_file():  # typically the second match of a glob that the shell expanded
                raise click.UsageError(f"{folder} is a file, not a run folder; if it came from a glob, quote the glob")
            values[name] = folder
        if is_required and values[name] is None:
            raise click.MissingParameter(ctx=context, param=declared)
        return callback(**values)

    command.callback = invoke
