"""A restarted learner trains on other rows, with the script's new learning rate and weight decay."""

import os
import shutil
import sys
import threading
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from isles import Budget, Learner
from isles.integrations import LeasedSampler
from isles.ops.settings import section_models
from isles.outer import service as outer
from isles.outer.settings import OuterSettings
from isles.proto.config.loader import Override, resolve
from isles.proto.observability.logs import ListLogger
from isles.workers.trainer.training import worker

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:::(lightning|torch|transformers|accelerate).*", "ignore:.*not the final one"),
]
SIZE, BATCH_SIZE, STEPS, TOKENS = 480, 40, 4, 10**6
ROWS = [{"row": row} for row in range(SIZE)]


class Net(nn.Module):
    main_input_name = "row"

    def __init__(self, start):
        super().__init__()
        self.layers, self.start = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4))), start

    def forward(self, row):
        if torch.is_grad_enabled():
            self.start.rows += row.tolist()
        return {"loss": self.layers(row.sin()[:, None].expand(-1, 4)).square().mean()}


class Start:
    """One start of a seeded script. Its methods train for STEPS steps, each in another way."""

    def __init__(self, address, disk, is_private, rate, decay):
        torch.manual_seed(1)
        self.address, self.disk, self.is_private, self.rate, self.decay = address, disk, is_private, rate, decay
        self.rows, self.settings, self.stop, self.log = [], [], threading.Event(), ListLogger()
        self.options = {"broker": address, "learner": "us-0", "budget": Budget(tokens=TOKENS), "log": self.log}
        self.options |= {"checkpoint_dir": disk / "learner", "private_data": is_private}

    def make_optimizer(self, model):
        optimizer = torch.optim.AdamW(model.parameters(), lr=self.rate, weight_decay=self.decay)
        optimizer.register_step_post_hook(self.note_step)
        return optimizer

    def note_step(self, optimizer, *_):
        [group] = optimizer.param_groups
        self.settings.append((group["lr"], group["weight_decay"]))
        self.adam_steps = int(optimizer.state[group["params"][0]]["step"])
        if len(self.settings) == STEPS:
            self.stop.set()

    def built_in(self):
        sys.modules["restarted"].make = lambda _: SimpleNamespace(
            dataset=ROWS,
            validation_loss=lambda _: 0.0,
            build_model=lambda _: Net(self),
            loss=lambda model, batch: model(**batch)["loss"],
            make_optimizer=self.make_optimizer,
            schedule=SimpleNamespace(at=lambda _: self.rate),
        )
        values = {"worker.broker": self.address, "worker.id": "us-0", "worker.checkpoint_dir": self.disk}
        values |= {"run.task": "restarted:make", "run.tokens": TOKENS}
        values |= {"task.batch_size": BATCH_SIZE, "task.private_data": str(self.is_private).lower()}
        flags = [Override(key, str(value), "the test") for key, value in values.items()]
        worker.serve(resolve(section_models(), flags=flags), logger=self.log, should_stop=self.stop)

    def own_loop(self):
        optimizer = self.make_optimizer(model := Net(self))
        with Learner(model, optimizer, **self.options) as learner:
            counter, batches = learner, DataLoader(ROWS, BATCH_SIZE, shuffle=True)
            if not self.is_private:
                counter = LeasedSampler(learner, ROWS, BATCH_SIZE)
                batches = counter.batches(DataLoader(ROWS, batch_sampler=counter))
            for _, batch in zip(range(STEPS), batches, strict=False):
                model(**batch)["loss"].backward()
                optimizer.step()
                optimizer.zero_grad()
                counter.step(tokens=BATCH_SIZE)

    def transformers(self):
        from transformers import Trainer, TrainingArguments, get_constant_schedule

        from isles.integrations import IslesCallback

        args = TrainingArguments(self.disk, max_steps=STEPS, per_device_train_batch_size=BATCH_SIZE, use_cpu=True)
        optimizer = self.make_optimizer(model := Net(self))
        optimizers, callbacks = (optimizer, get_constant_schedule(optimizer)), [IslesCallback(**self.options)]
        args.disable_tqdm = True
        Trainer(model, args, train_dataset=ROWS, optimizers=optimizers, callbacks=callbacks).train()

    def lightning(self):
        from lightning import LightningModule, Trainer

        from isles.integrations import IslesLightningCallback

        class Module(Net, LightningModule):
            def training_step(self, batch):
                return self(**batch)

            def configure_optimizers(self):
                return self.start.make_optimizer(self)

        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        callbacks = [IslesLightningCallback(**self.options)]
        loader = DataLoader(ROWS, BATCH_SIZE, shuffle=True, generator=torch.Generator().manual_seed(1))
        Trainer(max_steps=STEPS, accelerator="cpu", callbacks=callbacks, **quiet).fit(Module(self), loader)


@pytest.fixture
def home(address, monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the frameworks set variables
    monkeypatch.setitem(sys.modules, "restarted", type(sys)("restarted"))
    keywords = {"logger": ListLogger(), "should_stop": (stop := threading.Event())}
    thread = threading.Thread(target=outer.serve, args=(OuterSettings(id="outer", broker=address),), kwargs=keywords)
    thread.start()
    yield address
    stop.set()
    thread.join()


@pytest.mark.parametrize("keeps_disk", [True, False], ids=["disk kept", "disk lost"])
@pytest.mark.parametrize("is_private", [False, True], ids=["shared", "private"])
@pytest.mark.parametrize("train", [Start.built_in, Start.own_loop, Start.transformers, Start.lightning])
@pytest.mark.in_ci(
    "built_in-shared-disk lost",
    "built_in-private-disk kept",
    "own_loop-shared-disk kept",
    "own_loop-private-disk lost",
    "transformers-shared-disk lost",
    "lightning-private-disk lost",
)
def test_a_restart_trains_on_other_rows_with_the_new_settings(home, tmp_path, train, is_private, keeps_disk):
    disk = tmp_path / "disk"
    train(first := Start(home, disk, is_private, rate=0.01, decay=0.0))
    if not keeps_disk:
        shutil.rmtree(disk)
    train(second := Start(home, disk, is_private, rate=0.001, decay=0.1))

    assert len(set(first.rows)) == len(set(second.rows)) == STEPS * BATCH_SIZE
    has_position = not is_private or (keeps_disk and train is Start.built_in)
    assert len(set(first.rows) & set(second.rows)) <= (0 if has_position else 90)  # chance gives 53 ± 5
    assert (first.settings, second.settings) == ([(0.01, 0.0)] * STEPS, [(0.001, 0.1)] * STEPS)
    assert second.adam_steps == (2 * STEPS if keeps_disk else STEPS)
    assert ("optimizer.differs" in second.log.events()) == keeps_disk
