"""Schema and computation of a run's summary. Performs no I/O."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

from pydantic import BaseModel, ConfigDict

from isles.ops.monitor.loss_curve import LossCurve, Metric
from isles.ops.monitor.rounds import rounds_view, worker_shares
from isles.ops.monitor.sites import site_mean, site_views
from isles.ops.monitor.view import RoundsView, Series, SiteMean, SiteView, WorkerShare
from isles.ops.monitor.wire_bits import bits_down, bits_up
from isles.proto.messages import LOSS_METRIC, BestValidation, Bill, EarlyStop, RelayInfo, Status
from isles.proto.observability.validation import EXAMPLES_METRIC
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord, Scalar, TokenUnit

LOSSES_MAX: Final = 200
"""Maximum loss points in a summary: enough to plot, and under 20 KB."""


class Contributions(BaseModel):
    """Contribution counts by outcome."""

    model_config = ConfigDict(frozen=True)

    merged: int = 0
    rejected: int = 0
    expired: int = 0


class Loss(BaseModel):
    """One point of the validation loss curve."""

    model_config = ConfigDict(frozen=True)

    tokens: float
    value: float
    training_seconds: float | None = None
    """The time of training after which these weights existed. None if unknown."""


class RelayLink(BaseModel):
    """Traffic between a relay and the broker, over all starts of both."""

    model_config = ConfigDict(frozen=True)

    relay: str
    region: str
    bytes_up: int
    bytes_down: int
    num_waiting: int
    """Contributions in the relay's outbox."""


class Summary(BaseModel):
    """Content of `summary.json`. Losses are measured on the global parameters (nats per byte for the `gpt` task)."""

    model_config = ConfigDict(frozen=True)

    status: Literal["finished", "interrupted", "failed"]
    text: str = ""
    """Reason that the run ended."""
    warnings: tuple[str, ...] = ()
    """One message for each worker or evaluator that failed for good, while the run went on."""
    run: str = ""
    name: str = ""
    """From NEXT_RUN, or else a chosen `run.id`, or else the run folder."""
    task: str = "gpt"
    progress: float = 0.0
    token_unit: TokenUnit = "tokens"
    """The unit of the counts of tokens."""
    tokens_produced: int = 0
    tokens_merged: int = 0
    examples_missed: int = 0
    """In a finished run of whole epochs: about how many examples were skipped, or lost with a worker, in an epoch."""
    tokens_undone: int = 0
    """The part of `tokens_merged` that rollbacks have taken out of the model."""
    rounds_committed: int = 0
    rounds: RoundsView | None = None
    """The rounds per fragment, their length, and the share of time spent waiting for them."""
    wall_seconds: float = 0.0
    """Total over all starts."""
    starts: int = 1
    bill: Bill | None = None
    """None if no broker of 0.14.0 or later has trained the run."""
    val_loss_first: float | None = None
    """Validation loss of version 0 of every fragment."""
    val_loss_last: float | None = None
    """Latest finite validation loss. It belongs to earlier parameters if the final loss was NaN or infinite.

    None if the evaluator failed before it validated the final parameters. `losses` still has the earlier values.
    """
    val_accuracy_last: float | None = None
    """Accuracy of the same parameters, for classification tasks."""
    val_examples_last: int | None = None
    """Examples that these two figures cover. None if the task does not say."""
    val_metrics: dict[str, Metric] = {}
    """A script's validation metrics other than the loss."""
    validation_digest: str | None = None
    """Runs with the same digest have losses that compare. None for private data, or if unknown."""
    best: BestValidation | None = None
    """The lowest validation loss, and the last rollback point before it."""
    best_training_seconds: float | None = None
    """As in a point of `losses`."""
    is_best_better: bool = False
    """Whether `models/best` is clearly better than the last model, and so is the one to use."""
    is_val_loss_not_finite: bool = False
    """Whether the last validation gave NaN or infinity."""
    early_stop: EarlyStop | None = None
    """Set if early stopping ended the run."""
    train_loss_last: float | None = None
    """Mean loss of the workers' last steps. None if it is unknown or not finite."""
    is_train_loss_not_finite: bool = False
    participation_mean: float = 0.0
    staleness_mean: float = 0.0
    fraction_mean: float = 0.0
    bytes_up: int = 0
    bytes_down: int = 0
    bits_per_parameter_up: float = 0.0
    """Payload bits of one parameter in one contribution."""
    bits_per_parameter_down: float = 0.0
    """Payload bits of one parameter in one published update."""
    contributions: Contributions = Contributions()
    restarts: int = 0
    restarts_by_process: dict[str, int] = {}
    num_parameters: int = 0
    """Trained parameters."""
    num_frozen_parameters: int | None = None
    """None if unknown, as for weights that are packed into 4 bits."""
    is_adapter: bool = False
    """Whether the trained parameters are a LoRA adapter."""
    num_fragments: int = 0
    """Number of parameter fragments."""
    has_buffers: bool = False
    """Whether an additional fragment holds merged buffers."""
    num_learners: int = 0
    num_learners_peak: int = 0
    """The most that trained at once, so that a replacement does not count. 0 if unknown."""
    workers: tuple[WorkerShare, ...] = ()
    corpus_digest: str = ""
    relays: tuple[RelayLink, ...] = ()
    losses: tuple[Loss, ...] = ()
    """Validation loss curve, evenly subsampled to at most 200 points."""
    sites: tuple[SiteView, ...] = ()
    """The sites of a run with private data, each with its last validation."""
    site_mean: SiteMean | None = None
    settings: dict[str, Scalar] = {}
    """The run's settings at its end, without secrets. A `task` setting that is missing has its default."""

    @property
    def whole_bill(self) -> Bill | None:
        """The bill, if it covers the run from its start."""
        return None if self.bill is None or self.bill.is_partial else self.bill

    @property
    def is_rate_constant(self) -> bool:
        """Whether the learning rate is known not to decay. A script's schedule is unknown."""
        return self.settings.get("task.lr_scheduler_type") == "constant"

    @property
    def site_loss(self) -> float | None:
        """The weighted mean of the sites' last losses."""
        return None if self.site_mean is None else self.site_mean.metrics.get(LOSS_METRIC)

    @property
    def final_metrics(self) -> dict[str, float | None]:
        """The metrics other than the loss: a script's for the final parameters, or the means of the sites' last."""
        means = {} if self.site_mean is None else self.site_mean.metrics
        own = {name: one.last for name, one in self.val_metrics.items() if round(one.tokens) >= self.tokens_merged}
        return own | {name: value for name, value in means.items() if name not in (LOSS_METRIC, EXAMPLES_METRIC)}

    @property
    def is_validated(self) -> bool:
        """Whether the last point of `losses` belongs to the final parameters."""
        return bool(self.losses) and round(self.losses[-1].tokens) >= self.tokens_merged


def is_of_script(key: str) -> bool:
    """Return whether a key of `Summary.settings` describes a script's command line, optimizers or files."""
    return key.partition(".")[0] in ("command", "optimizer", "config", "file")


def chosen_evenly[T](values: Sequence[T], num_max: int) -> list[T]:
    """Select at most `num_max` evenly spaced values, including the first and the last."""
    if len(values) <= num_max:
        return list(values)
    step = (len(values) - 1) / max(1, num_max - 1)
    return [values[round(n * step)] for n in range(num_max)]


def summarise(
    status: Status | None,
    curve: LossCurve,
    *,
    ended: Literal["finished", "interrupted", "failed"],
    text: str,
    wall_seconds: float,
    starts: int = 1,
    restarts: Mapping[str, int],
    task: str,
    num_fragments: int,
    corpus_digest: str = "",
    warnings: Sequence[str] = (),
    has_lost_evaluator: bool = False,
    record: RunRecord | None = None,
    train_loss: float | None = None,
    is_train_loss_not_finite: bool = False,
    num_learners_peak: int = 0,
    settings: Mapping[str, Scalar] | None = None,
    training_seconds: Series = (),
) -> Summary:
    """Build the summary from the launcher's own data and the broker's last status, if there is one.

    `num_fragments` counts parameter fragments (P). An additional fragment in the status holds buffers.
    `training_seconds` is that curve of the run's history, which gives the losses their times.
    """
    of_script = {key: ", ".join(values) for key, values in status.script_settings.items()} if status else {}
    own: dict[str, Any] = {
        "status": ended,
        "text": text,
        "settings": {**{key: one for key, one in of_script.items() if is_of_script(key)}, **(settings or {})},
        "warnings": tuple(warnings),
        "wall_seconds": round(wall_seconds, 3),
        "starts": starts,
        "restarts": sum(restarts.values()),
        "restarts_by_process": {name: count for name, count in sorted(restarts.items()) if count},
        "task": task,
        "corpus_digest": corpus_digest,
        "train_loss_last": train_loss,
        "is_train_loss_not_finite": is_train_loss_not_finite,
        "num_learners_peak": num_learners_peak,
        **({} if record is None else _model_fields(record)),
    }
    own["is_val_loss_not_finite"] = curve.is_not_finite
    own["losses"] = tuple(
        Loss(tokens=one.tokens, value=one.value, training_seconds=_seconds_at(one.tokens, status, training_seconds))
        for one in chosen_evenly(curve.points, LOSSES_MAX)
    )
    if status is not None and status.best is not None:
        own["best_training_seconds"] = _seconds_at(status.best.tokens, status, training_seconds)
    own |= {"val_loss_first": curve.first, "val_loss_last": curve.last, "val_accuracy_last": curve.accuracy}
    own |= {"val_examples_last": curve.num_examples, "validation_digest": curve.digest, "val_metrics": curve.metrics}
    summary = Summary(**own, **({} if status is None else _broker_fields(status, num_fragments)))
    if has_lost_evaluator and not summary.is_validated:
        return summary.model_copy(update=dict.fromkeys(("val_loss_last", "val_accuracy_last", "val_examples_last")))
    return summary


def _bill(status: Status | None) -> Bill | None:
    """Return None also for an earlier release's run that a broker has only opened."""
    bill = status.telemetry.bill if status and status.telemetry else None
    return None if bill is None or (bill.is_partial and not bill.training_seconds) else bill


def _seconds_at(tokens: float, status: Status | None, history: Series) -> float | None:
    """Interpolate the time of training in which this many tokens were merged. A slow validation does not add to it."""
    if status is None or (bill := _bill(status)) is None or bill.is_partial:
        return None
    if not tokens:
        return 0.0
    if round(tokens) >= round(last_tokens := status.totals.tokens_merged):
        return round(bill.training_seconds, 3)
    points = [(0.0, 0.0), *((one.tokens, one.value) for one in history), (last_tokens, bill.training_seconds)]
    at = bisect_left(points, tokens, key=lambda point: point[0])
    (tokens_before, before), (tokens_after, after) = points[at - 1 : at + 1]
    return round(before + (after - before) * (tokens - tokens_before) / (tokens_after - tokens_before), 3)


def _model_fields(record: RunRecord) -> dict[str, Any]:
    frozen = [spec for spec in Manifest.from_text(record.manifest).tensors if spec.role == "frozen"]
    is_packed = record.task_settings.get("load_in_4bit") or any("int" in spec.dtype for spec in frozen)
    return {
        "num_frozen_parameters": None if is_packed else sum(spec.num_values for spec in frozen),
        "is_adapter": bool(record.task_settings.get("lora_rank")),
    }


def _broker_fields(status: Status, num_fragments: int) -> dict[str, Any]:
    """Return the summary fields that come from the broker."""
    totals = status.totals
    return {
        "run": status.run,
        "name": status.name or status.run,
        "progress": status.shown_progress,
        "token_unit": status.token_unit,
        "bill": _bill(status),
        "best": status.best,
        "early_stop": status.early_stop,
        "tokens_produced": totals.tokens_produced,
        "tokens_merged": round(totals.tokens_merged),
        "examples_missed": totals.examples_missed,
        "tokens_undone": 0 if status.rollback is None else status.rollback.tokens_undone,
        "rounds_committed": totals.rounds_committed,
        "rounds": rounds_view(status),
        "participation_mean": totals.participation_mean,
        "staleness_mean": totals.staleness_mean,
        "fraction_mean": totals.fraction_mean,
        "bytes_up": totals.bytes_up,
        "bytes_down": totals.bytes_down,
        "bits_per_parameter_up": bits_up(status),
        "bits_per_parameter_down": bits_down(status),
        "contributions": Contributions(merged=totals.merged, rejected=totals.rejected, expired=totals.expired),
        "num_parameters": status.num_parameters,
        "num_fragments": min(num_fragments, len(status.fragments)),
        "has_buffers": len(status.fragments) > num_fragments,
        "num_learners": status.num_learners,
        "workers": worker_shares(status),
        "relays": tuple(_link(relay) for relay in status.relays),
        "sites": site_views(status),
        "site_mean": site_mean(status),
    }


def _link(relay: RelayInfo) -> RelayLink:
    stats = relay.facts
    return RelayLink(
        relay=relay.relay,
        region=stats.region,
        bytes_up=stats.bytes_up,
        bytes_down=stats.bytes_down,
        num_waiting=stats.num_waiting,
    )
