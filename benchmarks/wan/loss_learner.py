"""One process of `loss.py`: trains the GPT with one method, and prints its events and its loss curve as JSON.

Steps are padded with sleep to a fixed length, and synchronisation adds to that. The first learner copies the
parameters as it goes and evaluates the copies afterwards, so that evaluation takes no time from training.
"""

import faulthandler
import json
import math
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final, cast
from unittest.mock import patch

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

from benchmarks.convergence.simulator import RoundTime, Simulator, shards_of
from benchmarks.quality.cases import FIXED, ISLES
from benchmarks.quality.training import features_of, gpt_task, library_text
from benchmarks.quality.vocabulary import Shape, VocabularyTask
from benchmarks.wan.loss_job import MARKS, TORCHFT, Job, Result
from benchmarks.wan.method import Alone, Method
from benchmarks.wan.services import BROKER
from benchmarks.wan.streaming import StreamingDiLoCo
from isles import Learner
from isles.proto.errors import NonFiniteError, RangeError
from isles.proto.rules.automatic import CODECS
from isles.proto.rules.sizing import bits_of, choose_num_fragments
from isles.proto.rules.transfers import MESSAGE_BYTES
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.sync import costs
from isles.workers.sampling.shards import NUM_SHARDS
from isles.workers.trainer.data.corpus import standard_library
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.tasks.gpt import GPTTask

POLL_SECONDS: Final = 0.1


def make_task(job: Job) -> GPTTask:
    shape = {"layers": job.layers, "heads": job.heads, "context": job.context}
    with nullcontext(Path(job.text)) if job.text else library_text(Path(job.library or standard_library())) as text:
        if job.vocabulary:
            words = Shape(job.vocabulary, width=job.width, layers=job.layers, context=job.context)
            schedule = LearningRateSchedule(job.rate)
            return cast("GPTTask", VocabularyTask(text, schedule, words, job.optimizer, job.weight_decay))
        task = gpt_task(text, job.rate, job.optimizer, job.width, weight_decay=job.weight_decay, **shape)
    return cast("GPTTask", task)


def sync_of(job: Job) -> SyncSettings:
    stated = {"preset": job.preset, "interval_steps": job.interval_steps}
    return SyncSettings.model_validate({name: value for name, value in stated.items() if value})


class Text:
    """One learner's part of the text, of which it reads no window twice, even after a restart."""

    def __init__(self, task: GPTTask, job: Job, site: int, scratch: Path) -> None:
        shards = shards_of(site, NUM_SHARDS // job.learners)
        self._reader = task.batches(shards, job.seed)
        self._batches_max = task.tokens_per_epoch * len(shards) // NUM_SHARDS // task.tokens_per_batch
        self._tally = scratch / f"l{site}.batches"
        """Has one byte for each batch that was read."""
        self._tally.touch()
        for _ in range(self.num_read):
            self._reader.next_batch()

    @property
    def num_read(self) -> int:
        return self._tally.stat().st_size

    def next_batch(self) -> tuple[Tensor, Tensor]:
        if self.num_read >= self._batches_max:
            raise SystemExit(f"the text would repeat after {self.num_read} steps: use a longer text or fewer steps")
        os.truncate(self._tally, self.num_read + 1)
        return self._reader.next_batch()


class Isles(Alone):
    """A `Learner` that follows the run's progress and budget."""

    def __init__(self, job: Job, site: int, scratch: Path, model: nn.Module, optimizer: Any, tokens: int) -> None:
        self._tokens = tokens
        self.learner = Learner(
            model,
            optimizer,
            broker=BROKER,
            key=scratch / f"keys/l{site}.key",
            learner=f"l{site}",
            budget=Budget(tokens=job.learners * job.steps * tokens),
            sync=sync_of(job),
            checkpoint_dir=scratch / f"l{site}" if job.is_rough else None,
        )
        # Padded steps stand in for a GPU, beside which isles does not count background coding as overhead.
        with patch.object(costs, "BACKGROUND", ()):
            self.learner.start()

    def progress(self) -> Iterator[float]:
        """Yield the progress before each step, until the budget is merged."""
        while not self.learner.is_finished:
            if self.learner.budget_reached:
                self.learner.flush(POLL_SECONDS)
            else:
                yield self.learner.progress

    def after_step(self) -> None:
        self.learner.step(tokens=self._tokens)

    def barrier(self) -> None:
        """Load the weights that `isles export` would give."""
        if not self.learner.load_final_weights():
            raise SystemExit("a learner did not get the final weights")

    def versions(self) -> int:
        return sum(self.learner.versions.values()) // len(self.learner.versions)

    def close(self) -> None:
        self.learner.close()


class Training:
    """The loop of one site. A `pooled` job trains on the batches of all sites, as data parallel does."""

    def __init__(self, job: Job, site: int, scratch: Path) -> None:
        self._job, self._site, self._scratch = job, site, scratch
        self._task = make_task(job)
        self._model = self._task.build_model(job.seed)
        self._optimizer = self._task.make_optimizer(self._model)
        sites = range(job.learners) if job.is_one_process else [site]
        self._texts = [Text(self._task, job, one, scratch) for one in sites]
        self._pace_seconds = 0.0 if job.is_one_process else job.pace_at(site)
        self._begun = self._computed_at = 0.0
        self._num_late = 0
        self._copies: list[tuple[float, dict[str, Tensor]]] = []
        self._optimizer.register_step_post_hook(self._pad)  # the first hook, so that torchft's adds to the step
        self._wait_for_all("loaded")
        self._method = self._make_method()

    def run(self) -> Result:
        job, method, resumed_at = self._job, self._method, self._texts[0].num_read
        self._wait_for_all("ready")
        self._train()
        num_steps = self._texts[0].num_read - resumed_at
        speed = num_steps * job.pace_at(self._site) / self._seconds()
        method.barrier()
        self._copy()
        found: Result = {"speed": speed, "rounds": method.versions(), "resumed_at": resumed_at}
        found["late_fraction"] = self._num_late / max(1, num_steps)
        found["parameters"] = sum(one.numel() for one in self._model.parameters())
        if isinstance(method, Isles):
            found["fragments"] = len(method.learner.versions)
        self._finish()
        found["steps"] = self._texts[0].num_read
        return found | (self._evaluate() if self._site == 0 else {})

    def _make_method(self) -> Method:
        job, model = self._job, self._model
        if job.method == "isles":
            return Isles(job, self._site, self._scratch, model, self._optimizer, self._task.tokens_per_batch)
        return StreamingDiLoCo(job, self._site, model, self._optimizer) if job.method.startswith(TORCHFT) else Alone()

    def _train(self) -> None:
        job, method, marks = self._job, self._method, list(MARKS)
        self._begun = time.monotonic()
        own = (step / job.steps for step in range(job.steps))
        for progress in method.progress() if isinstance(method, Isles) else own:
            if marks and progress >= marks[0]:
                report("mark", progress=marks.pop(0))
            if self._site == 0 and len(self._copies) + 1 <= progress * job.points < job.points:
                self._copy()
            self._step(progress)
        for mark in marks:
            report("mark", progress=mark)

    def _step(self, progress: float) -> None:
        self._computed_at = time.monotonic() + self._pace_seconds
        for group in self._optimizer.param_groups:
            group["lr"] = self._task.schedule.at(progress)
        batch = tuple(map(torch.cat, zip(*(text.next_batch() for text in self._texts), strict=True)))
        self._task.loss(self._model, cast("tuple[Tensor, Tensor]", batch)).backward()  # type: ignore[no-untyped-call]
        clip_grad_norm_(self._model.parameters(), self._task.gradient_norm_max)
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._method.after_step()

    def _pad(self, *_: object) -> None:
        if (left := self._computed_at - time.monotonic()) > 0:
            time.sleep(left)
        elif self._pace_seconds:
            self._num_late += 1

    def _seconds(self) -> float:
        if self._job.is_one_process:
            return self._texts[0].num_read * self._job.pace_seconds
        return time.monotonic() - self._begun

    def _copy(self) -> None:
        """Keep the sets of parameters of which the best counts."""
        if isinstance(self._method, Isles):
            with self._method.learner.validation():
                sets = {"global": parameters_to_vector(self._model.parameters()).detach()}
        else:
            sets = {"local": parameters_to_vector(self._model.parameters()).detach()}
        if isinstance(self._method, StreamingDiLoCo):
            sets["global"] = self._method.global_parameters()
        self._copies.append((self._seconds(), sets))

    def _finish(self) -> None:
        """Leave together. torchft ends without a last merge, so it also gets the mean of its replicas, at no cost."""
        _, final = self._copies[-1]
        if is_averaged := isinstance(self._method, StreamingDiLoCo):
            save_file(final, self._scratch / f"l{self._site}.safetensors")
        self._wait_for_all("trained")
        self._method.close()
        if is_averaged:
            replicas = [
                load_file(self._scratch / f"l{site}.safetensors")["local"] for site in range(self._job.learners)
            ]
            final["mean"] = torch.stack(replicas).mean(0)

    def _evaluate(self) -> Result:
        curve, losses = [], {}
        for seconds, sets in self._copies:
            for name, values in sets.items():
                vector_to_parameters(values, self._model.parameters())
                losses[name] = comparable(self._task.validation_loss(self._model))
            curve.append((seconds, min(losses.values())))
        return {"curve": curve, "final_losses": losses}

    def _wait_for_all(self, event: str) -> None:
        if not self._job.is_one_process:
            report(event)
            sys.stdin.readline()


def simulate(job: Job) -> Result:
    """Train isles on the virtual clock. All learners but one share the broker's link."""
    task, sync = make_task(job), sync_of(job)
    sizes = [one.numel() for one in task.build_model(job.seed).parameters()]
    bits = sum(sizes) * bits_of(CODECS[0]) + 8 * MESSAGE_BYTES * choose_num_fragments(sizes, sync)
    transfer_seconds = (job.learners - 1) * bits / job.shape.bits_per_second
    simulator = Simulator(
        task,
        sync,
        num_learners=job.learners,
        num_steps=job.steps,
        seed=job.seed,
        spread=0.0,
        features=features_of(FIXED if job.preset else ISLES),
        shards_each=NUM_SHARDS // job.learners,
        round_time=RoundTime(
            link_steps=job.shape.round_trip_seconds / job.pace_seconds,
            step_seconds=job.pace_seconds,
            model_steps=transfer_seconds / job.pace_seconds,
        ),
    )
    try:
        loss = comparable(simulator.run())
    except NonFiniteError, RangeError:
        loss = math.inf
    return {"curve": [(simulator.finished_at * job.pace_seconds, loss)], "rounds": simulator.rounds[0].version}


def comparable(loss: float) -> float:
    return math.inf if math.isnan(loss) else loss


def report(event: str, **fields: Any) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


def _exit_without(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(POLL_SECONDS)
    os._exit(1)


def train(job: Job, site: int, scratch: Path) -> None:
    """Train and report. Exit if the parent does, and with every thread's stack if the run hangs."""
    threading.Thread(target=_exit_without, args=(os.getppid(),), daemon=True).start()
    faulthandler.dump_traceback_later(job.timeout_seconds, exit=True)
    torch.set_num_threads(1)
    report("result", **(simulate(job) if job.method == "simulated" else Training(job, site, scratch).run()))
