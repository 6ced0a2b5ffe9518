"""Two levels of help: `--help` shows common options and an example on one screen, `--help-all` every option."""

import copy
from typing import Final, NamedTuple

import click

DEFAULT_HEADING: Final = "Options"
FLAG_WIDTH_MAX: Final = 30
"""Columns for a flag and its value. A longer flag gets a line of its own."""


class ShortHelp(NamedTuple):
    example: str
    flags: str = ""
    """Space-separated flags that `--help` lists, in order. Empty lists all."""


SHORT_HELP: Final = {
    "up": ShortHelp(
        "isles up --model ./base-model --data train.jsonl --workers 2 --epochs 1",
        "--model --data --lora-rank --hosts --workers --ranks --device --epochs --tokens "
        "--batch-size --learning-rate --run-dir --config --set",
    ),
    "data": ShortHelp(
        "isles data train.jsonl --model ./base-model",
        "--model --context --examples --streaming --eval-data --layout --text-column "
        "--prompt-column --completion-column --encoding --json",
    ),
    "init": ShortHelp(
        "isles init runs/continued --from runs/demo/model.safetensors --tokens 2M",
        "--from --run-dir --broker --key --task --tokens --config --set",
    ),
    "sample": ShortHelp('isles sample runs/demo --prompt "import "'),
    "compare": ShortHelp("isles compare runs/first runs/lower-rate"),
    "export": ShortHelp("isles export runs/demo --output model.safetensors"),
    "broker": ShortHelp(
        "isles broker --store store --keys keys --bind 0.0.0.0",
        "--store --keys --bind --port --index --blobs --versions-kept --upstream --key --region --config --set",
    ),
    "outer": ShortHelp(
        "isles outer --broker broker.example.com:7700 --key keys/outer.key",
        "--broker --key --id --require-learners --scratch-dir --config --set",
    ),
    "worker": ShortHelp(
        "isles worker --broker broker.example.com:7700 --key keys/us-0.key --region us",
        "--invite --broker --key --id --region --device --checkpoint-dir --model --data --epochs --batch-size "
        "--config --set",
    ),
    "evaluate": ShortHelp(
        "isles evaluate --broker broker.example.com:7700 --key keys/operator.key",
        "--broker --key --device --every-cycles --save-every --save-best --save-dir --eval-data --config --set",
    ),
    "supervise": ShortHelp("isles supervise isles worker --invite eu.invite"),
    "follow": ShortHelp(
        "isles follow --broker broker.example.com:7700 --key keys/operator.key --output result",
        "--broker --key --output --on-event --stay --model",
    ),
    "wait": ShortHelp("isles wait --broker broker.example.com:7700 --key keys/operator.key --output result"),
    "invite": ShortHelp("isles invite runs/demo --region eu --host 203.0.113.7"),
    "keys": ShortHelp("isles keys new us-0 --role worker"),
    "keys new": ShortHelp("isles keys new us-0 --role worker"),
    "keys list": ShortHelp("isles keys list --keys runs/demo/keys"),
    "keys rotate": ShortHelp("isles keys rotate us-0"),
    "keys revoke": ShortHelp("isles keys revoke us-0 --old"),
    "keys deliver": ShortHelp("isles keys deliver outer=outer:secrets/outer us-0=worker:secrets/us-0"),
    "status": ShortHelp("isles status runs/demo"),
    "stop": ShortHelp("isles stop runs/demo"),
    "finish": ShortHelp("isles finish runs/demo --cooldown 10%"),
    "tail": ShortHelp("isles tail runs/demo --region eu --level warning"),
    "dashboard": ShortHelp("isles dashboard runs/demo --port 7780"),
    "doctor": ShortHelp("isles doctor --broker broker.example.com:7700 --key keys/operator.key"),
    "history": ShortHelp("isles history runs/demo --fragment 0 --last 20"),
    "change": ShortHelp(
        "isles change --broker tcp://127.0.0.1:7700 --tokens 10M",
        "--broker --key --store --tokens --rounds --learning-rate --sync.interval-steps --config --set",
    ),
    "rollback": ShortHelp("isles rollback runs/demo --to 64"),
    "store": ShortHelp("isles store copy runs/demo backups/demo"),
    "store adopt": ShortHelp("isles store adopt postgresql://isles@new-db/runs"),
    "store copy": ShortHelp("isles store copy runs/demo postgresql://isles@db/runs --blobs s3://runs/demo"),
    "unquarantine": ShortHelp("isles unquarantine us-0 runs/demo"),
    "check": ShortHelp("isles check runs/demo"),
    "replay": ShortHelp("isles replay runs/demo --fragment 0"),
    "chaos": ShortHelp("isles chaos random runs/demo --every 20 --for 120"),
    "simulate": ShortHelp("isles simulate faults --seeds 100"),
    "simulate faults": ShortHelp("isles simulate faults --seeds 100"),
    "simulate goodput": ShortHelp(
        "isles simulate goodput --chips 150k --learners 4,8",
        "--chips --learners --days --chip-failure-years --rounds --vary --compare --plot --json",
    ),
    "plan": ShortHelp(
        "isles plan --hosts us=gpu1,eu=gpu2 -- python train.py",
        "--workers --hosts --sites --up-gbit --down-gbit --model --data --gpu-memory --details --json",
    ),
}
"""Example and common options of every command."""


def add_help(command: click.Command, path: str) -> click.Command:
    """Add `--help` and `--help-all` to a command and its subcommands. `path` is its key in `SHORT_HELP`."""

    def show(context: click.Context, option: click.Parameter, is_given: bool) -> None:
        if is_given and not context.resilient_parsing:
            click.echo(_format_help(context, SHORT_HELP[path], is_full=option.name == "help_all"))
            context.exit()

    command.add_help_option = False
    command.params += [
        click.Option(flags, is_flag=True, is_eager=True, expose_value=False, callback=show, help=text)
        for flags, text in ((["-h", "--help"], "Show common options."), (["--help-all"], "Show all options."))
    ]
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            add_help(subcommand, f"{path} {name}")
    return command


def option_groups(context: click.Context) -> dict[str, list[tuple[str, str]]]:
    """Return the (flag, description) rows of `--help-all` by heading."""
    groups: dict[str, list[tuple[str, str]]] = {}
    for option in context.command.params:
        if isinstance(option, click.Option) and (row := option.get_help_record(context)):
            groups.setdefault(getattr(option, "heading", DEFAULT_HEADING), []).append(row)
    return dict(sorted(groups.items(), key=lambda item: item[0] == DEFAULT_HEADING))


def _common_options(context: click.Context, flags: list[str]) -> list[tuple[str, str]]:
    """Return the rows for `flags`, without aliases and value ranges."""
    options = {one.opts[0]: one for one in context.command.params if isinstance(one, click.Option)}
    rows = []
    for flag in [*flags, "--help-all"]:
        option = copy.copy(options[flag])
        option.opts, option.help = [flag], getattr(option, "brief_help", option.help)
        if row := option.get_help_record(context):
            rows.append(row)
    return rows


def _format_help(context: click.Context, short: ShortHelp, *, is_full: bool) -> str:
    command, formatter = context.command, context.make_formatter()
    command.format_usage(context, formatter)
    command.format_help_text(context, formatter)
    with formatter.section("Example"):
        formatter.write(f"  {short.example}\n")  # not wrapped, so that it can be pasted
    if is_full or not short.flags:
        groups = option_groups(context)
    else:
        groups = {"Common options": _common_options(context, short.flags.split())}
    for heading, rows in groups.items():
        with formatter.section(heading):
            formatter.write_dl(rows, col_max=FLAG_WIDTH_MAX)
    if isinstance(command, click.Group):
        command.format_commands(context, formatter)
    if is_full:
        command.format_epilog(context, formatter)
    return formatter.getvalue().rstrip()
