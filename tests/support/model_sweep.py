"""Two checks for any transformers model: what starts is what was published, and what loads is what trained."""

import copy
import json
from dataclasses import dataclass

import peft
import pytest
import torch
import transformers
from PIL import Image

import isles
from isles.workers.trainer.tasks.discovery import load_task
from support.architectures import PARAMETERS_MAX, byte_tokenizer, tiny_fields

LABELS = {0: "animal", 1: "colour", 2: "tool"}
SOUND = {"conv_dim": [16] * 2, "conv_stride": [5, 2], "conv_kernel": [10, 3], "num_conv_pos_embeddings": 8}
STAGES = {"depths": [1, 1], "num_heads": [2, 2], "window_size": 2, "hidden_size": 128}
LAST_STAGE = {"out_features": None, "out_indices": None}
SIZES = {
    "d_kv": 16, "num_decoder_layers": 2, "pooler_hidden_size": 64, "hidden_dim": 96, "dim": 64, "image_size": 32,
    "entity_vocab_size": 8, "default_language": "en_XX", "max_source_positions": 16, "output_hidden_size": 64,
    "begin_suppress_tokens": None, "tdnn_dim": [16] * 5, "num_feat_extract_layers": 2,
    "architectures": [],
}  # fmt: skip
"""Values for the configs that have these fields, beyond those of `tiny_fields`."""
BUILT_IN = ("CausalLM", "Seq2SeqLM", "SequenceClassification", "ImageClassification")


class NotTinyError(Exception):
    """transformers alone cannot shrink, run, save and load this model. isles has no part in that."""


@dataclass
class Published:
    head: str
    folder: object
    inputs: dict
    outputs: torch.Tensor


def auto_class(head):
    return getattr(transformers, f"AutoModelFor{head}")


def inputs_for(model, head):
    config, ids = model.config, torch.tensor([[1, 7, 8, 9, 10, 11, 12, 2]])
    extra = {"decoder_input_ids": ids} if "Seq2Seq" in head else {}
    if head == "QuestionAnswering" and getattr(config, "is_encoder_decoder", False):
        extra = {"decoder_input_ids": ids}
    if head == "ImageClassification":
        return {"pixel_values": torch.randn(2, 3, *[getattr(config, "image_size", 32)] * 2)}
    if model.main_input_name == "input_values":
        return {"input_values": torch.randn(1, 2000), **extra}
    if model.main_input_name == "input_features":
        shape = (config.num_mel_bins, 32) if hasattr(config, "num_mel_bins") else (32, 80)
        return {"input_features": torch.randn(1, *shape), **extra}
    return {"input_ids": ids, **extra}


def logits_of(model, inputs):
    torch.manual_seed(0)
    outputs = model.eval()(**inputs)
    return torch.cat([outputs[name].flatten() for name in ("logits", "start_logits", "end_logits") if name in outputs])


outputs_of = torch.no_grad()(logits_of)


def train(model, inputs):
    """Move each tensor that has a gradient. WavLM reads its attention weights directly, so their adapters have none."""
    logits_of(model, inputs).sum().backward()
    for parameter in model.parameters():
        if parameter.grad is not None:
            parameter.detach().add_(0.02 * torch.randn_like(parameter))
    return model


def publish(folder, head, kind, is_tied):
    """Save a tiny model in which no tensor has its initial value."""
    auto = auto_class(head)
    try:
        default = transformers.AutoConfig.for_model(kind)
        fields = tiny_fields(default)
        fields |= {name: size for name, size in SIZES.items() if name in fields}
        fields |= SOUND if "conv_stride" in fields else {}
        fields |= STAGES if {"depths", "window_size"} <= fields.keys() else {}
        fields |= LAST_STAGE if "out_features" in fields else {}
        fields |= {"decoder_start_token_id": 0} if fields.get("is_encoder_decoder") else {}
        fields |= {"tie_word_embeddings": is_tied, "id2label": {0: "no", 1: "yes"}, "label2id": {"no": 0, "yes": 1}}
        config = type(default)(**fields)
        with torch.device("meta"):
            assert auto.from_config(copy.deepcopy(config)).num_parameters() < PARAMETERS_MAX, "too large"
        torch.manual_seed(0)
        model = disturb(auto.from_config(config))
        inputs = inputs_for(model, head)
        outputs = outputs_of(model, inputs)
        model.save_pretrained(folder)
        assert_same(outputs_of(auto.from_pretrained(folder), inputs), outputs, "transformers' own copy")
        if "pixel_values" in inputs:
            (folder / "preprocessor_config.json").write_text('{"image_processor_type": "ViTImageProcessor"}')
        elif "input_ids" in inputs:
            byte_tokenizer().save_pretrained(folder)
            assert len(transformers.AutoTokenizer.from_pretrained(folder)) > 256
    except Exception as error:
        raise NotTinyError(f"{type(error).__name__}: {error!s:.100}") from error
    return Published(head, folder, inputs, outputs)


@torch.no_grad()
def disturb(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.add_(0.02 * torch.randn_like(parameter))
    return model


def assert_same(found, expected, what):
    assert found.shape == expected.shape, what
    assert (found - expected).abs().max() <= 2e-4 * expected.abs().max() + 1e-6, f"{what} gives other outputs"


def custom_task(published, rank, labels):
    changes = {"id2label": labels, "own_entry": [1, 2]} if labels else {}
    members = {"auto_class": f"AutoModelFor{published.head}", "config_changes": changes}
    return type("Own", (isles.TransformersTask,), members)({"model": str(published.folder), "lora_rank": rank})


def built_in_task(published, rank, labels):
    names = list(labels.values()) if labels else ["no", "yes"]
    data = published.folder.with_name(f"data-{len(names)}")
    data.mkdir(exist_ok=True)
    if published.head == "ImageClassification":
        for number, name in enumerate(names * 3):
            (data / name).mkdir(exist_ok=True)
            Image.new("RGB", (8, 8), number).save(data / name / f"{number}.png")
    else:
        first, second = ("text", "label") if "Classification" in published.head else ("prompt", "completion")
        rows = [{first: f"a b {number}", second: name} for number, name in enumerate(names * 5)]
        (data / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return load_task("hf", {"model": str(published.folder), "data": str(data), "lora_rank": rank})


def check_task(published, task, labels, folder):
    """Run both checks. `labels` are those of a new head, if the task has one."""
    auto, inputs = auto_class(published.head), published.inputs
    model = task.build_model(1)
    start = outputs_of(model, inputs)
    if not labels:
        assert_same(start, published.outputs, "the model at the start")
    trained = outputs_of(train(model, inputs), inputs)
    with pytest.raises(AssertionError):
        assert_same(trained, start, "a trained model")

    (result := folder / "result").mkdir(parents=True)
    task.export(model, result)
    assert_same(outputs_of(model, inputs), trained, "the model after an export")
    loaded = {"the result": auto.from_pretrained(result)}
    if (result / "adapter_config.json").exists():
        loaded["peft's adapter"] = peft.PeftModel.from_pretrained(auto.from_pretrained(published.folder), result)
        (merged := folder / "merged").mkdir()
        task.save(model, merged, merge=True)
        loaded["the merged model"] = auto.from_pretrained(merged)
    elif task.config.lora_rank:  # peft has no place for a config
        config = transformers.AutoConfig.from_pretrained(result / "adapter" / "base_config")
        base = auto.from_pretrained(published.folder, config=config, ignore_mismatched_sizes=True)
        loaded["the adapter within"] = peft.PeftModel.from_pretrained(base, result / "adapter")
    else:  # as `isles export` writes a fully trained model
        skeleton = task.build_skeleton()
        skeleton.load_state_dict(model.state_dict(), assign=True)
        task.save(skeleton, folder / "exported")
        loaded["the export"] = auto.from_pretrained(folder / "exported")
    names = labels or {0: "no", 1: "yes"}
    for what, other in loaded.items():
        assert_same(outputs_of(other, inputs), trained, what)
        assert other.config.id2label == names, what
        assert other.config.label2id == {name: number for number, name in names.items()}, what
        for key, value in getattr(task, "config_changes", {}).items():
            assert getattr(other.config, key) == value, what


def check_model(published, folder):
    """Check each task that can train the model, with its own head and with a new one."""
    for make in (custom_task, built_in_task) if published.head in BUILT_IN else (custom_task,):
        for rank in (0, 2):
            for labels in (None, LABELS) if "Classification" in published.head else (None,):
                variant = f"{make.__name__}-rank-{rank}-{'new' if labels else 'own'}-head"
                try:
                    check_task(published, make(published, rank, labels), labels, folder / variant)
                except Exception as error:
                    error.add_note(variant)
                    raise
