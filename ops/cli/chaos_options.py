"""Command-line options that select a fault plan, and plan loading."""

import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click
from pydantic import ValidationError

from isles.ops.chaos.plan import (
    KINDS,
    NETWORK_ROLES,
    RANDOM_KINDS,
    RANDOM_ROLES,
    Kind,
    Plan,
    RandomPlan,
    draw,
    parse_kinds,
)
from isles.ops.chaos.plan_file import read_file
from isles.ops.chaos.target_list import TargetList
from isles.proto.errors import ConfigError

RANDOM: Final = "random"
"""Plan name that requests a generated plan instead of a file."""
DEFAULTS: Final = RandomPlan()


class ChaosOption(click.Option):
    """An option listed under the fault injection heading."""

    heading = "Fault injection"


def chaos_option() -> click.Option:
    text = "Inject the faults of this plan (a TOML file or `random`), then check that no work was lost."
    return ChaosOption(["--chaos"], metavar="PLAN", default=None, help=text)


def random_options(prefix: str, kinds: Sequence[Kind] = RANDOM_KINDS) -> list[click.Parameter]:
    """Build the options of a random plan. `prefix` avoids name clashes; `kinds` are the default fault kinds."""
    default_kinds = ",".join(dict.fromkeys(kinds))
    rows: tuple[tuple[str, type, str, str], ...] = (
        ("seed", int, "N", f"Seed of a random plan, or of random choices in a file.  [default: {DEFAULTS.seed}]"),
        ("every", float, "SECONDS", f"Interval between random faults.  [default: {DEFAULTS.every_seconds:g}]"),
        ("for", float, "SECONDS", f"Total duration of a random plan.  [default: {DEFAULTS.for_seconds:g}]"),
        (
            "kinds",
            str,
            "KIND,KIND",
            f"Random fault kinds: {', '.join(KINDS)}. Repeats make a kind more frequent.  [default: {default_kinds}]",
        ),
        ("processes", str, "NAME,NAME", "Processes to target.  [default: all]"),
        ("lasting", float, "SECONDS", f"Duration of each random fault.  [default: {DEFAULTS.seconds:g}]"),
    )
    return [
        ChaosOption([f"--{prefix}{name}", f"chaos_{name}"], type=kind, default=None, metavar=metavar, help=text)
        for name, kind, metavar, text in rows
    ]


def read_plan(text: str, options: Mapping[str, Any], targets: TargetList, kinds: Sequence[Kind] = RANDOM_KINDS) -> Plan:
    """Load a plan from a file, or generate one from the values of `random_options`.

    Raises ConfigError if the plan is invalid or names an unknown process, and UsageError if the file is unreadable.
    """
    given = {name.removeprefix("chaos_"): value for name, value in options.items() if value is not None}
    if text.lower() != RANDOM:
        unused = sorted(given.keys() - {"seed"})
        if unused:
            raise ConfigError(f"Option {unused[0]!r} applies only to a random plan. Remove it to use {text}.")
        plan = read_file(Path(text))
        targets.check(plan, text)
        return plan.model_copy(update={"seed": given["seed"]}) if "seed" in given else plan
    roles = tuple(role for role in RANDOM_ROLES if role in targets.roles)
    wanted: dict[str, Any] = {"regions": targets.regions, "kinds": tuple(kinds), "roles": roles}
    for name, key in (("seed", "seed"), ("every", "every_seconds"), ("for", "for_seconds"), ("lasting", "seconds")):
        if name in given:
            wanted[key] = given[name]
    if "kinds" in given:
        wanted["kinds"] = parse_kinds(given["kinds"].lower())
    if "processes" in given:
        named = tuple(name.strip() for name in given["processes"].split(",") if name.strip())
        targets.check_names(named, "a random plan: processes")
        workers, relays = (tuple(name for name in named if name in targets.of(role)) for role in NETWORK_ROLES)
        wanted |= {"processes": named, "workers": workers, "relays": relays}
    try:
        chosen = RandomPlan(**wanted)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        raise ConfigError(f"a random plan: {first['loc'][0]}: {first['msg'][:1].lower()}{first['msg'][1:]}") from error
    return draw(chosen, random.Random(chosen.seed))
