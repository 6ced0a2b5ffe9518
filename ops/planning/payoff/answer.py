"""The first lines of `isles plan`, and their JSON form."""

from typing import Any, Final

from isles.ops.format import amount, brief, counted, seconds_text
from isles.ops.planning.payoff.advice import best_change, limit_text
from isles.ops.planning.payoff.estimate import Estimate
from isles.ops.planning.payoff.fleet import LOOPBACK, Fleet, Member
from isles.ops.planning.payoff.worth import LONG_STEPS, SHORT_RUNS, WORKERS_MAX, Range, is_measured

VERDICTS: Final = {"pays": "The fleet pays.", "too close": "Too close to tell.", "one machine": "Use one machine."}
MEMBERS_SHOWN: Final = 8
UNEQUAL_SHARE: Final = 0.8
"""A fleet is unequal if its summed speed is below this share of its number."""


def answer_lines(fleet: Fleet, found: Estimate) -> list[str]:
    """Return the answer, its limit and the best change, and then what they rest on."""
    change, is_private = best_change(fleet, found), fleet.has_private_data
    where = "this machine" if found.fastest.cpu_seconds is not None else found.fastest.name
    speed_up = f"{_range_text(found.speed_up)} at equal loss. {VERDICTS.get(found.verdict)}"
    remedy = "none gains much"
    if change is not None:
        result = f"a speed-up of {_range_text(change.result.speed_up)}"
        remedy = f"{change.text}, for {seconds_text(change.result.seconds) if is_private else result}"
    rows = {
        "One machine": f"{seconds_text(found.alone_seconds)}, with one worker on {where}",
        counted(len(fleet.members), "worker"): seconds_text(found.seconds),
        "Speed-up": "none to compare, since no machine has all of the private data." if is_private else speed_up,
        "Limit": f"{limit_text(fleet, found)}.",
        "Best change": f"{remedy}.",
    }
    lines = [f"{name + ':':<13}{text[0].upper()}{text[1:]}" for name, text in rows.items()]
    return [*lines[:3], "", *lines[3:], "", *_basis_lines(fleet, found)]


def answer_json(fleet: Fleet, found: Estimate) -> dict[str, Any]:
    change = best_change(fleet, found)
    return {
        **_figures(found),
        "limit": limit_text(fleet, found),
        "change": None if change is None else {"text": change.text, **_figures(change.result)},
        "budget": fleet.tokens,
        "unit": fleet.unit,
        "steps": found.settings.run_steps,
        "rounds": found.rounds.rounds,
        "round_seconds": found.rounds.round_seconds,
        "delay_seconds": found.rounds.delay_seconds,
        "worth": list(found.worth),
        "workers": [
            {
                "name": one.name,
                "step_seconds": one.step_seconds,
                "alone_step_seconds": one.alone_seconds,
                "tokens_per_step": one.tokens_per_step,
                "is_straggler": one.name in found.stragglers,
                **one.link._asdict(),
            }
            for one in fleet.members
        ],
    }


def _figures(found: Estimate) -> dict[str, Any]:
    return {
        "alone_seconds": found.alone_seconds,
        "fleet_seconds": found.seconds,
        "speed_up": None if found.verdict == "private data" else list(found.speed_up),
        "verdict": found.verdict,
    }


def _range_text(values: Range) -> str:
    low, high = (f"{one:.1f}" if one >= 0.95 else f"{one:.2g}" for one in values)
    return f"about {low}" if low == high else f"{low} to {high}"


def _basis_lines(fleet: Fleet, found: Estimate) -> list[str]:
    settings, rounds = found.settings, found.rounds
    size = f"{amount(settings.parameters)} parameters in {counted(settings.num_fragments, 'fragment')}"
    lines = [
        (
            f"The run trains {size} for {round(fleet.tokens):,} {fleet.unit}. It has about "
            f"{counted(rounds.rounds, 'round')} of {brief(rounds.delay_seconds)}."
        )
    ]
    texts: dict[str, list[str]] = {}
    for one in fleet.members:
        texts.setdefault(_member_text(one, is_late=one.name in found.stragglers), []).append(one.name)
    for text, names in list(texts.items())[:MEMBERS_SHOWN]:
        lines.append(f"  {names[0]}{f' and {len(names) - 1} more' if names[1:] else ''}: {text}")
    lines += ["  ..."] if len(texts) > MEMBERS_SHOWN else []
    lines.append("The times are for the same budget, without loading and validation.")
    if not fleet.has_private_data and len(fleet.members) > 1:
        lines += _worth_lines(fleet, found)
    return lines


def _member_text(member: Member, *, is_late: bool) -> str:
    text, (up, down, trip) = f"steps of {brief(member.step_seconds)}", member.link
    if brief(member.alone_seconds) != brief(member.step_seconds):
        text += f" ({brief(member.alone_seconds)} alone)"
    if member.link != LOOPBACK:
        text += f", {1000 * up:,.4g} Mbit/s up, {1000 * down:,.4g} down, round trips of {brief(trip)}"
    return text + ("; too slow for the rounds to wait for" if is_late else "")


def _worth_lines(fleet: Fleet, found: Estimate) -> list[str]:
    steps, worth = found.settings.run_steps, _range_text(found.worth)
    basis = f"tiny models with up to {WORKERS_MAX} workers and {min(SHORT_RUNS)} to {LONG_STEPS:,} steps each"
    lines = [
        f"At equal loss, each of the fleet's {steps:,} steps is worth {worth} steps of one machine.",
        f"That rests on {basis}" + ("." if is_measured(found.num_workers, steps) else ". This run lies outside that."),
    ]
    if found.num_workers < UNEQUAL_SHARE * len(fleet.members):
        lines.append("Unequal workers count by their summed speed. Some such fleets have done much worse.")
    return lines
