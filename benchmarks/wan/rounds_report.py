"""Format one result of `rounds.py` as Markdown."""

from collections.abc import Iterator

from benchmarks.wan.loss_job import Result
from benchmarks.wan.rounds_analysis import FRAMING, PACKETS, PAYLOAD
from benchmarks.wan.rounds_cases import Case


def report(name: str, result: Result) -> Iterator[str]:
    case = Case(**result["case"])
    yield f"## {name}\n"
    yield (
        f"{result['parameters']:,} parameters in {result['fragments']} fragments, {case.workers} workers, "
        f"steps of {case.pace_seconds:g} s, {case.shapes[-1]}, {case.seconds:g} s"
    )
    for part in (_summary(result), _stages(case, result), _traffic(result)):
        yield ""
        yield from part
    yield ""


def _summary(result: Result) -> Iterator[str]:
    yield (
        f"- Rounds per fragment: {result['rounds_per_fragment']:.1f}, of which "
        f"{result['second_half_rounds_per_fragment']:.1f} in the second half. All other figures are of that half."
    )
    yield (
        f"- Deltas per round: {result['deltas_per_round']:.1f}, of which {result['asked_per_round']:.1f} on request. "
        f"The worker beside the broker opened {result['opened_at_home']:.0%} of the rounds."
    )
    yield (
        f"- Steps from a delta to its version: {_spread(result['opener_delay_steps'])} for the opener, "
        f"{_spread(result['others_delay_steps'])} for the others."
    )
    yield f"- H: {_spread(result['interval_steps'])}, set by {_shares(result['interval_limits'])}."
    yield f"- Codecs: {_shares(result['codecs'])}."
    yield (
        f"- The busiest link was {result['link_busy']:.0%} busy, and the longest queue took "
        f"{result['queue_seconds_max']:.2f} s."
    )
    yield f"- The workers kept {result['step_rate']:.0%} of their step rate, at a load average of {result['load']:.1f}."
    if warnings := result["warnings"]:
        yield f"- Warnings in the whole run: {', '.join(f'{count} x {event}' for event, count in warnings.items())}."


def _stages(case: Case, result: Result) -> Iterator[str]:
    yield "| From the opener's delta until | Seconds | Round trips | Steps |"
    yield "|---|--:|--:|--:|"
    stages = result["stage_seconds"]
    for name, seconds in (*stages.items(), ("All", sum(stages.values()))):
        round_trips, steps = 1000 * seconds / case.milliseconds, seconds / case.pace_seconds
        yield f"| {name} | {seconds:.3f} | {round_trips:.1f} | {steps:.1f} |"


def _traffic(result: Result) -> Iterator[str]:
    directions = result["traffic"].values()
    sizes = {kind: sum(one[kind]["bytes"] for one in directions if kind in one) for one in directions for kind in one}
    messages = sorted(sizes.keys() - {PAYLOAD, FRAMING, PACKETS}, key=lambda kind: (-sizes[kind], kind))
    rows = {kind: [kind] for kind in (PAYLOAD, *messages, FRAMING, PACKETS)} | {"All": list(sizes)}
    yield "| One link, per fragment round | Count up | Bytes up | Count down | Bytes down | Share |"
    yield "|---|--:|--:|--:|--:|--:|"
    for label, kinds in rows.items():
        cells = [label]
        for direction in directions:
            found = {kind: direction[kind] for kind in kinds if kind in direction}
            count = sum(one["count"] for kind, one in found.items() if kind != PAYLOAD or label == PAYLOAD)
            size = sum(one["bytes"] for one in found.values())
            cells += [f"{count:.2f}" if count else "", f"{size:,.0f}" if found else ""]
        yield f"| {' | '.join(cells)} | {sum(sizes[kind] for kind in kinds) / sum(sizes.values()):.1%} |"


def _spread(values: dict[str, float] | None) -> str:
    return f"{values['median']:g} ({values['min']:g} to {values['max']:g})" if values else "none"


def _shares(shares: dict[str, float]) -> str:
    return ", ".join(f"{name} {share:.0%}" for name, share in shares.items())
