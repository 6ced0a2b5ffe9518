"""A custom task that learns to score texts, with the readers of `--data`, LoRA and a folder for `from_pretrained`.

isles up runs/scores --task examples.scoring_task:Scores --model MODEL --data scores.csv --lora-rank 8 --epochs 3
"""

from typing import Any, ClassVar

import torch

import isles


class Scores(isles.TransformersTask):
    auto_class = "AutoModelForSequenceClassification"
    config_changes: ClassVar = {"num_labels": 1}

    def collate(self, records: list[dict[str, Any]]) -> Any:
        batch = self.tokenizer([row["text"] for row in records], padding=True, truncation=True, return_tensors="pt")
        batch["labels"] = torch.tensor([float(row["score"]) for row in records])
        return batch

    def compute_loss(self, model: Any, batch: Any) -> Any:
        return model(**batch.to(model.device)).loss
