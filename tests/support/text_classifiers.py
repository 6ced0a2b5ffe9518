"""Tiny text classifiers of any architecture, and a table that they can learn."""

import torch
import transformers

from isles.workers.trainer.models.hub_kernels import without_hub_kernels
from support.architectures import PARAMETERS_MAX, byte_tokenizer, tiny_fields

WORDS = {"animal": "cat", "colour": "red", "tool": "saw"}


def write_table(path, labels=WORDS):
    rows = [f"{'a ' * (number % 7)}{word} {number},{label}" for label, word in labels.items() for number in range(40)]
    path.write_text("\n".join(["question,topic", *rows, ""]))
    return str(path)


def save_classifier(folder, kind="bert", labels=("no", "yes"), **changes):
    """Save a random classifier with a tokenizer of bytes. Raises any error if the type does not shrink."""
    default = transformers.AutoConfig.for_model(kind)
    names = {"id2label": dict(enumerate(labels)), "label2id": {name: number for number, name in enumerate(labels)}}
    config = type(default)(**tiny_fields(default) | names | changes)
    build = transformers.AutoModelForSequenceClassification.from_config
    with without_hub_kernels():
        with torch.device("meta"):
            if (size := build(config).num_parameters()) > PARAMETERS_MAX:
                raise ValueError(f"{size:,} parameters remain")
        torch.manual_seed(0)
        build(config).save_pretrained(folder)
    tokenizer = byte_tokenizer()
    tokenizer.add_eos_token = True  # BART and T5 classify at this token
    tokenizer.save_pretrained(folder)
    return str(folder)


def pipeline_loss(folder, task):
    """Return the validation loss of an exported classifier, which transformers computes without any padding."""
    with without_hub_kernels():
        classify = transformers.pipeline("text-classification", str(folder), device="cpu", dtype=torch.float32)
    probabilities = []
    for inputs, label in task.data.validation:
        scores = classify(classify.tokenizer.decode(inputs["input_ids"], skip_special_tokens=True), top_k=None)
        probabilities += [entry["score"] for entry in scores if entry["label"] == label]
    return float(-torch.tensor(probabilities).log().mean())
