"""A Lightning callback that would unfreeze a layer later is refused before the first step."""

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import BackboneFinetuning
from torch import nn
from torch.utils.data import DataLoader

from isles.integrations import IslesLightningCallback
from isles.proto.errors import UsageError

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:::lightning")]


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.backbone, self.head = nn.Linear(4, 4), nn.Linear(4, 1)

    def training_step(self, rows, _):
        return self.head(self.backbone(rows)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.head.parameters(), 0.1)


def fit(cluster, epoch, **limits):
    callbacks = [
        BackboneFinetuning(epoch),
        IslesLightningCallback(connect=cluster.transport.connect, sync=cluster.sync),
    ]
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(callbacks=callbacks, accelerator="cpu", **limits, **quiet)
    trainer.fit(Classifier(), DataLoader(torch.randn(8, 4), 4, shuffle=True))
    return trainer


@pytest.mark.parametrize("limits", [{"max_epochs": 4}, {"max_steps": 7}])
def test_unfreezing_within_the_plan_is_refused(cluster, limits):
    with pytest.raises(UsageError, match=r"BackboneFinetuning unfreezes 'backbone.weight' in epoch 3.*run of its own"):
        fit(cluster, 3, **limits)
    assert not cluster.status().run


@pytest.mark.parametrize("limits", [{"max_epochs": 3}, {"max_steps": 6}])
def test_a_callback_that_only_freezes_is_accepted(make_cluster, limits):
    trainer = fit(make_cluster(), 3, **limits)
    assert trainer.global_step == 6
    assert len(trainer.optimizers[0].param_groups) == 1
