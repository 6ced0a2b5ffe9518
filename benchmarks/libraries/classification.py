"""An encoder with LoRA learns the intents of short Banking77 queries (Casanueva et al.).

isles trains it with `--model`, and the plain process with transformers' `Trainer` and peft, at the same settings.
"""

import csv
import random
from collections import defaultdict
from pathlib import Path
from typing import Final

import peft
import transformers

MODEL: Final = "distilbert/distilbert-base-uncased"
METRIC: Final = "Accuracy"
NUM_LABELS, WORDS_MAX, LORA_RANK = 20, 12, 8
ROWS_PER_LABEL: Final = {"training.csv": 30, "validation.csv": 2, "held_out.csv": 20}


def read(path: Path) -> list[list[str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.reader(file))[1:]


def prepare(data: Path, folder: Path) -> None:
    """Write the inputs. There is no model to score before training, since the head is new."""
    queries, generator = defaultdict(list), random.Random(0)
    for text, label in read(data):
        if len(text.split()) <= WORDS_MAX:
            queries[label].append(text)
    common = [label for label, texts in queries.items() if len(texts) >= sum(ROWS_PER_LABEL.values())]
    chosen = {label: queries[label] for label in generator.sample(common, NUM_LABELS)}
    for texts in chosen.values():
        generator.shuffle(texts)
    for name, count in ROWS_PER_LABEL.items():
        rows = [(texts.pop(), label) for label, texts in chosen.items() for _ in range(count)]
        with (folder / name).open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("text", "category"), *rows])


def task_flags(folder: Path) -> list[str]:
    data = ["--data", str(folder / "training.csv"), "--eval-data", str(folder / "validation.csv")]
    return ["--model", MODEL, *data, "--lora-rank", str(LORA_RANK)]


def train_plain(folder: Path, output: Path) -> None:
    rows = read(folder / "training.csv")
    labels = sorted({label for _, label in rows})
    transformers.set_seed(1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    base = transformers.AutoModelForSequenceClassification.from_pretrained(MODEL, id2label=dict(enumerate(labels)))
    encoder = base.base_model.named_modules(prefix=base.base_model_prefix)
    targets = [name for name, module in encoder if hasattr(module, "in_features")]
    config = peft.LoraConfig(task_type="SEQ_CLS", r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules=targets)
    model = peft.get_peft_model(base, config)
    arguments = transformers.TrainingArguments(
        str(output),
        num_train_epochs=3,
        per_device_train_batch_size=16,
        learning_rate=5e-4,
        lr_scheduler_type="cosine_with_min_lr",
        lr_scheduler_kwargs={"min_lr_rate": 0.1},
        warmup_steps=0.05,
        adam_beta2=0.99,
        save_strategy="no",
        disable_tqdm=True,
    )
    examples = [{**tokenizer(text), "label": labels.index(label)} for text, label in rows]
    transformers.Trainer(model, arguments, train_dataset=examples, processing_class=tokenizer).train()
    model.merge_and_unload().save_pretrained(output)
    tokenizer.save_pretrained(output)


def score(saved: Path | None, folder: Path) -> float:
    """Return the accuracy of transformers' pipeline on the held-out queries, or that of guessing without a model."""
    if saved is None:
        return 1 / NUM_LABELS
    texts, labels = zip(*read(folder / "held_out.csv"), strict=True)
    answers = transformers.pipeline("text-classification", str(saved))(list(texts), batch_size=16)
    return float(sum(answer["label"] == label for answer, label in zip(answers, labels, strict=True)) / len(labels))
