"""Callbacks for training frameworks, and a sampler for plain loops. Each name imports its framework on first use."""

lazy from isles.workers.integrations.lightning_callback import IslesLightningCallback
lazy from isles.workers.integrations.sampler import LeasedSampler
lazy from isles.workers.integrations.transformers_callback import IslesCallback

__all__ = ["IslesCallback", "IslesLightningCallback", "LeasedSampler"]
