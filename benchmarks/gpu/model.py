"""A GPT-2 without biases, with tied embeddings, under bf16 autocast."""

import torch
from torch import nn
from torch.nn import functional

from benchmarks.gpu.sizes import Shape

HEAD_WIDTH = 64


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(width, bias=False), nn.LayerNorm(width, bias=False)
        self.qkv, self.out = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.up, self.down = nn.Linear(width, 4 * width, bias=False), nn.Linear(4 * width, width, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        rows, length, width = x.shape
        query, key, value = self.qkv(self.norm1(x)).view(rows, length, 3, -1, HEAD_WIDTH).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(rows, length, width))
        result: torch.Tensor = x + self.down(functional.gelu(self.up(self.norm2(x))))
        return result


def head_loss(x: torch.Tensor, table: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(functional.linear(x, table).flatten(0, 1).float(), targets.flatten())


class Gpt(nn.Module):
    """Returns the loss of rows of `context + 1` tokens. All blocks share one compiled graph."""

    def __init__(self, shape: Shape, *, is_compiled: bool) -> None:
        super().__init__()
        self.tokens = nn.Embedding(shape.vocabulary, shape.width)
        self.positions = nn.Embedding(shape.context, shape.width)
        self.blocks = nn.ModuleList(Block(shape.width) for _ in range(shape.depth))
        self.norm = nn.LayerNorm(shape.width, bias=False)
        for name, weight in self.named_parameters():
            if weight.ndim == 2:
                is_residual = name.endswith(("out.weight", "down.weight"))
                nn.init.normal_(weight, std=0.02 / (2 * shape.depth) ** 0.5 if is_residual else 0.02)
        self.head_loss = torch.compile(head_loss) if is_compiled else head_loss
        for block in self.blocks if is_compiled else ():
            block.compile()

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        with torch.autocast(rows.device.type, torch.bfloat16):
            x = self.tokens(rows[:, :-1]) + self.positions.weight
            for block in self.blocks:
                x = block(x)
            return self.head_loss(self.norm(x), self.tokens.weight, rows[:, 1:])
