"""AdamW with 8-bit state, from bitsandbytes."""

from typing import Any

from bitsandbytes.optim import AdamW8bit
from torch import Tensor, nn


class AdamW8bitWithEmbeddings(AdamW8bit):  # type: ignore[misc]
    """Keeps 32-bit state for embeddings, as transformers does: their rare rows make 8-bit state unstable."""

    def __init__(self, model: nn.Module, groups: list[dict[str, Any]], **options: Any) -> None:
        super().__init__(groups, **options)
        self._embeddings = {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}

    def get_config(self, gindex: int, pindex: int, group: dict[str, Any]) -> dict[str, Any]:
        parameter: Tensor = group["params"][pindex]
        config: dict[str, Any] = super().get_config(gindex, pindex, group)
        return config | {"optim_bits": 32} if parameter in self._embeddings else config
