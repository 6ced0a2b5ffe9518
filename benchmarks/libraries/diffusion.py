"""A small UNet learns from scratch to denoise Fashion-MNIST (Xiao, Rasul and Vollgraf)."""

from pathlib import Path
from typing import Final

import torch
from diffusers import DDPMPipeline, DDPMScheduler, UNet2DModel
from PIL import Image
from safetensors.torch import load_file, save_file
from torch.nn import functional

from benchmarks.quality.images import SIDE, read_split

EXAMPLE: Final = "diffusers_unet.py"
TRAINING_DATA: Final = "images"
METRIC: Final = "Denoising loss"
NUM_TRAINING, NUM_HELD_OUT = 9600, 1000


def prepare(data: Path, folder: Path) -> Path:
    """Write the inputs, and return the pipeline to score as the starting point."""
    (folder / TRAINING_DATA).mkdir(exist_ok=True)
    for number, image in enumerate(read_split(data, "train")[0][:NUM_TRAINING]):
        Image.fromarray(image[0].numpy()).save(folder / TRAINING_DATA / f"{number}.png")
    save_file({"images": read_split(data, "t10k")[0][:NUM_HELD_OUT].contiguous()}, folder / "held_out.safetensors")
    torch.manual_seed(1)
    unet = UNet2DModel(
        sample_size=SIDE,
        in_channels=1,
        out_channels=1,
        block_out_channels=(16, 32, 32),
        down_block_types=("DownBlock2D",) * 3,
        up_block_types=("UpBlock2D",) * 3,
        layers_per_block=1,
        norm_num_groups=8,
    )
    unet.save_pretrained(folder / "model")
    DDPMPipeline(unet, DDPMScheduler()).save_pretrained(folder / "untrained")
    return folder / "untrained"


@torch.no_grad()
def score(saved: Path, folder: Path) -> float:
    """Return the mean squared error of the predicted noise on the held-out images, with fixed noise and times."""
    pipeline = DDPMPipeline.from_pretrained(saved)
    clean = load_file(folder / "held_out.safetensors")["images"] / 127.5 - 1
    noise = torch.randn(clean.shape, generator=torch.Generator().manual_seed(0))
    times = torch.arange(len(clean)) % len(pipeline.scheduler)
    batches = zip(pipeline.scheduler.add_noise(clean, noise, times).split(50), times.split(50), strict=True)
    return float(functional.mse_loss(torch.cat([pipeline.unet(*batch).sample for batch in batches]), noise))
