"""One small training script, written for transformers and for Lightning, that records what it trains on."""

import multiprocessing

import lightning
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

from isles.integrations import IslesCallback, IslesLightningCallback

BATCH_SIZE = 4

# Otherwise, each loader worker that starts by Python's default method imports the frameworks again.
multiprocessing.set_forkserver_preload(["__main__", __name__, "transformers.trainer"])


def length(index):
    return 1 + index % 5


def make_rows(size):
    return [
        {"input_ids": torch.full((5,), index), "attention_mask": (torch.arange(5) < length(index)).long()}
        for index in range(size)
    ]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 2))
        self.seen = []

    def forward(self, input_ids, attention_mask, return_loss=True):
        if self.training:
            self.seen += input_ids[:, 0].tolist()
        return {"loss": (self.layers(attention_mask.float()) - 1).square().mean()}


class Script:
    """`cluster=None` trains without isles. `stop_at` stops as an early-stopping callback would, with a checkpoint."""

    def __init__(self, folder, cluster, name="us-0", *, size=50, rows=None, scheduler=None, stop_at=None, **options):
        self.folder = folder if name in ("us-0", None) else folder / name  # workers may not share one
        self.stop_at, self.scheduler = stop_at, scheduler
        self.rows = make_rows(size) if rows is None else rows
        self.net, self.rates, self.callbacks = Net(), [], []
        self.validated = []
        """The weights at each validation."""
        self.use_gpu = torch.cuda.device_count() >= self.num_ranks > 1
        if cluster is not None:
            self.callbacks = [
                self.callback(learner=name, connect=cluster.transport.connect, sync=cluster.sync, **options)
            ]

    @property
    def num_ranks(self):
        return torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1

    @property
    def learner(self):
        return self.callbacks[0].learner

    @property
    def values(self):
        return nn.utils.parameters_to_vector(self.net.parameters()).detach().cpu()


class TransformersScript(Script):
    callback = IslesCallback

    def train(self, steps=-1, epochs=1, accumulation=1, workers=0, resume=None, collate=None, **arguments):
        script = self

        class Watch(transformers.TrainerCallback):
            def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
                script.rates.append(optimizer.param_groups[0]["lr"])

            def on_evaluate(self, args, state, control, **_):
                script.validated.append(script.values)

            def on_step_end(self, args, state, control, **_):
                if state.global_step == script.stop_at:
                    control.should_training_stop = control.should_save = True

        args = transformers.TrainingArguments(
            self.folder,
            max_steps=steps,
            num_train_epochs=epochs,
            per_device_train_batch_size=BATCH_SIZE,
            gradient_accumulation_steps=accumulation,
            dataloader_num_workers=workers,
            learning_rate=0.01,
            warmup_steps=2,
            use_cpu=not self.use_gpu,
            disable_tqdm=True,
            **arguments,
        )
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.01)
        self.trainer = transformers.Trainer(
            self.net,
            args,
            data_collator=collate,
            train_dataset=self.rows,
            eval_dataset=make_rows(4),
            callbacks=[*self.callbacks, Watch()],
            optimizers=(optimizer, self.scheduler(optimizer)) if self.scheduler else (None, None),
        )
        self.trainer.train(resume)
        self.checkpoint = str(self.folder / f"checkpoint-{self.trainer.state.global_step}")
        return self


class Module(lightning.LightningModule):
    def __init__(self, script, interval):
        super().__init__()
        self.script, self.net, self.interval = script, script.net, interval

    def training_step(self, batch):
        return self.net(**batch)["loss"]

    def validation_step(self, batch):
        self.script.validated.append(self.script.values)
        self.log("steps", float(self.global_step), batch_size=1)

    def on_before_optimizer_step(self, optimizer):
        self.script.rates.append(optimizer.param_groups[0]["lr"])

    def on_train_batch_end(self, *_):
        if self.global_step == self.script.stop_at:
            self.trainer.save_checkpoint(self.script.checkpoint)
            self.trainer.should_stop = True

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        if self.script.scheduler:
            scheduler = self.script.scheduler(optimizer)
        else:
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, self.trainer.estimated_stepping_batches)
        if scheduler is None:
            return optimizer
        return [optimizer], [{"scheduler": scheduler, "interval": self.interval, "monitor": "loss"}]


class LightningScript(Script):
    callback = IslesLightningCallback

    def train(self, steps=-1, epochs=1, accumulation=1, workers=0, resume=None, interval="step", loader=None, **others):
        self.checkpoint, collate = self.folder / "last.ckpt", others.pop("collate", None)
        held_out = DataLoader(make_rows(4), 4) if "check_val_every_n_epoch" in others else None
        self.trainer = lightning.Trainer(
            max_steps=steps,
            max_epochs=epochs if steps < 0 else -1,
            accumulate_grad_batches=accumulation,
            accelerator="gpu" if self.use_gpu else "cpu",
            devices=self.num_ranks,
            callbacks=list(self.callbacks),
            logger=False,
            num_sanity_val_steps=0,
            enable_checkpointing=len(self.callbacks) > 1,
            enable_progress_bar=False,
            enable_model_summary=False,
            **others,
        )
        if loader is None:
            loader = DataLoader(
                self.rows, BATCH_SIZE, shuffle=isinstance(self.rows, list), num_workers=workers, collate_fn=collate
            )
        self.trainer.fit(Module(self, interval), loader, held_out, ckpt_path=resume)
        return self
