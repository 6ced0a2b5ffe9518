"""An Accelerate loop that trains a diffusers UNet to denoise images, and saves the moving average (EMA) of its weights.

isles up -- python examples/diffusers_unet.py unet images out

`unet` is a saved `UNet2DModel`, and `images` a folder of PNG files of its size and channels. Without arguments, a tiny
model trains offline. Each worker keeps and saves its own EMA.
"""

import sys
from pathlib import Path

import numpy as np
import torch
from accelerate import Accelerator
from diffusers import DDPMPipeline, DDPMScheduler, EMAModel, UNet2DModel
from PIL import Image
from torch.nn import functional
from torch.utils.data import DataLoader

from isles import Learner

BATCH_SIZE, EPOCHS, RATE = 16, 1, 1e-3


def load_images(paths: list[Path]) -> torch.Tensor:
    pixels = np.stack([np.atleast_3d(np.asarray(Image.open(path))) for path in paths])
    return torch.from_numpy(pixels).permute(0, 3, 1, 2).contiguous() / 127.5 - 1


def main(model_name: str, data: str, output_dir: str) -> None:
    accelerator = Accelerator()
    paths = sorted(Path(data).glob("*.png"))
    unet, scheduler = UNet2DModel.from_pretrained(model_name).train(), DDPMScheduler()
    model, optimizer = accelerator.prepare(unet, torch.optim.AdamW(unet.parameters(), lr=RATE))

    ema = EMAModel(unet.parameters(), use_ema_warmup=True, power=0.75)
    loader: DataLoader[Path] = DataLoader(paths, BATCH_SIZE, shuffle=True, collate_fn=load_images)  # type: ignore[arg-type]

    learner = Learner(model, optimizer, ema=ema.shadow_params)
    loader = learner.share(loader)
    for _ in learner.epochs(EPOCHS):
        for images in loader:
            clean = images.to(accelerator.device)
            noise = torch.randn_like(clean)
            times = torch.randint(len(scheduler), (len(clean),), device=clean.device)
            loss = functional.mse_loss(model(scheduler.add_noise(clean, noise, times), times).sample, noise)
            accelerator.backward(loss)
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            ema.optimization_step = learner.step_number - 1  # its warm-up then counts the run's steps
            ema.step(unet.parameters())
            learner.report(loss=loss)

    if accelerator.is_main_process:
        ema.copy_to(unet.parameters())
        DDPMPipeline(unet, scheduler).save_pretrained(Path(output_dir, learner.name))
    accelerator.end_training()


if __name__ == "__main__":
    if sys.argv[1:]:
        main(*sys.argv[1:])
    else:
        import tiny_inputs

        tiny_inputs.run(main, tiny_inputs.write_images)
