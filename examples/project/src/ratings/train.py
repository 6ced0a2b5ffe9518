"""Train on the ratings that conf/config.yaml names.

isles up --workers 2 -- python -m ratings.train
"""

from pathlib import Path

import hydra
import numpy as np
import torch
from omegaconf import DictConfig
from safetensors.torch import save_file
from torch import Tensor
from torch.nn import functional
from tqdm import tqdm

from isles import Learner
from ratings.model import Factors

NUM_HELD_OUT = 5_000


def loss_of(model: Factors, rows: Tensor) -> Tensor:
    return functional.mse_loss(model(rows[:, 0].long(), rows[:, 1].long()), rows[:, 2])


def train(config: DictConfig) -> None:
    rows = torch.from_numpy(np.loadtxt(config.data, delimiter=",", dtype=np.float32))
    held_out, training = rows[:NUM_HELD_OUT], rows[NUM_HELD_OUT:]
    model = Factors(int(rows[:, 0].max()) + 1, int(rows[:, 1].max()) + 1, config.width)
    optimizer = torch.optim.AdamW(model.parameters(), lr=config.lr)

    learner = Learner(model, optimizer)
    for step in tqdm(learner.steps(config.steps)):
        loss = loss_of(model, training[torch.randint(len(training), (config.batch_size,))])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.report(loss=loss)
        if learner.is_validation_due or step == config.steps - 1:
            with learner.validation() as metrics, torch.no_grad():
                metrics["loss"] = loss_of(model, held_out).item()

    Path(config.checkpoint).parent.mkdir(exist_ok=True)
    save_file(model.state_dict(), config.checkpoint)


if __name__ == "__main__":
    hydra.main(config_path="../../conf", config_name="config", version_base=None)(train)()
