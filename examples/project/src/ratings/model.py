"""Matrix factorisation."""

from torch import Tensor, nn


class Factors(nn.Module):
    def __init__(self, num_users: int, num_items: int, width: int) -> None:
        super().__init__()
        self.users = nn.Embedding(num_users, width)
        self.items = nn.Embedding(num_items, width)
        for table in (self.users, self.items):
            nn.init.normal_(table.weight, std=0.01)

    def forward(self, users: Tensor, items: Tensor) -> Tensor:
        ratings: Tensor = (self.users(users) * self.items(items)).sum(dim=1)
        return ratings
