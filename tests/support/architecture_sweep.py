"""The architectures that the sweeps on the CPU and on a GPU try, and the tiny run that they train."""

import json
from contextlib import suppress

import torch

from isles.workers.trainer.models.hub_kernels import without_hub_kernels
from isles.workers.trainer.tasks.discovery import load_task
from support.architectures import CAUSAL, auto_class, byte_tokenizer, tiny_architecture

ONLY_MULTIMODAL = ["glm4v", "llava", "mistral3", "mistral4", "qwen2_5_vl", "qwen2_vl", "qwen3_vl", "qwen3_vl_moe"]
REASONS = {
    "neither a causal language model": "bert big_bird camembert data2vec-text electra ernie megatron-bert rembert "
    "roberta roberta-prelayernorm roc_bert roformer xlm xlm-roberta xlm-roberta-xl xmod",
    "does not compare each position with the next token": "bart bigbird_pegasus blenderbot blenderbot-small marian "
    "mbart mvp pegasus plbart prophetnet trocr whisper",
    "depends on later tokens": "bert-generation cpmant doge:experts xlnet",
    "does not run on text alone": "gemma4_unified_assistant git",
}
REFUSED = {kind: reason for reason, kinds in REASONS.items() for kind in kinds.split()}
UNTRIED = (
    "bailing_hybrid blt cohere_compass_text dbrx dory dots3_note dots3_note_text emu3 gemma3n gemma4_assistant "
    "kolibri1_1 musicgen musicgen_melody qwen4_exp qwen4_exp_text reformer zamba zamba2"
)
"""`tiny_architecture` gives no working model of these. The vision tower of gemma3n needs timm."""

SMALL = {"tie_word_embeddings": True, "num_key_value_heads": 2}
SCALED = {"rope_theta": 1e4, "factor": 4.0, "original_max_position_embeddings": 64}
NO_EXPERTS = {"num_local_experts": 0, "num_experts_per_tok": 0, "router_aux_loss_coef": 0.01}
ATTENTION_ONLY = {"layer_types": ["attention"] * 2, "position_embedding_type": "rope"}
JAMBA_LAYERS = {"attn_layer_period": 2, "attn_layer_offset": 1}
LONG_ROPE = {
    "rope_type": "longrope",
    "partial_rotary_factor": 0.75,
    "short_factor": [1.0] * 6,
    "long_factor": [2.0] * 6,
}
VARIANTS = {
    "bamba:hybrid": {"attn_layer_indices": [1]},
    "cohere:qk-norm": {"use_qk_norm": True},
    "deepseek_v2:lite": {"q_lora_rank": None},
    "deepseek_v3:full-rank-queries": {"q_lora_rank": None},
    "doge:experts": {"is_moe": True, "num_experts": 16},
    "falcon:alibi": {"alibi": True, "multi_query": False, "parallel_attn": False, "bias": True},
    "falcon:new-decoder": {"new_decoder_architecture": True, "num_kv_heads": 2},
    "gemma3_text:one-key-head": {"num_key_value_heads": 1},
    "gemma4_text:dense": {"enable_moe_block": False},
    "glm4_moe:qk-norm": {"use_qk_norm": True, "attention_bias": True},
    "gpt_neox:sequential": {"use_parallel_residual": False},
    "granite:multipliers": {**SMALL, "embedding_multiplier": 12.0, "residual_multiplier": 0.22, "logits_scaling": 8.0},
    "granitemoehybrid:dense": {**NO_EXPERTS, **ATTENTION_ONLY},
    "granitemoehybrid:dense-hybrid": NO_EXPERTS,
    "jamba:dense": {**JAMBA_LAYERS, "num_experts": 1, "num_experts_per_tok": 1},
    "jamba:hybrid": JAMBA_LAYERS,
    "lfm2:hybrid": {"layer_types": ["conv", "full_attention"]},
    "llama4_text:dense": {"moe_layers": [], "interleave_moe_layer_step": 0, "num_local_experts": 0},
    "llama:small": {
        **SMALL,
        "rope_parameters": {**SCALED, "rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0},
    },
    "mistral:no-window": {"sliding_window": None, "num_key_value_heads": 2},
    "mixtral:saved-from-training": {"output_router_logits": True, "use_cache": False},
    "olmo:clipped": {"clip_qkv": 8.0},
    "opt:projected": {"word_embed_proj_dim": 32, "do_layer_norm_before": False},
    "phi3:long-rope": {**SMALL, "original_max_position_embeddings": 64, "rope_parameters": SCALED | LONG_ROPE},
    "qwen2:yarn": {**SMALL, "rope_parameters": {**SCALED, "rope_type": "yarn"}},
    "qwen3:small": SMALL,
    "qwen3_moe:dense-layer": {"mlp_only_layers": [0], "norm_topk_prob": True},
    "qwen3_moe:no-router-loss": {"router_aux_loss_coef": 0.0},
    "recurrent_gemma:hybrid": {"block_types": ["recurrent", "attention"]},
    "stablelm:parallel": {"qk_layernorm": True, "use_parallel_residual": True},
}
"""`type:name` -> settings that published checkpoints have, and that take other code than the type's default config."""
TRAINED = sorted({*CAUSAL, *ONLY_MULTIMODAL, *VARIANTS} - {*REFUSED, *UNTRIED.split()})
TEMPLATE = (
    "{% for turn in messages %}<|turn|>{{ turn.role[0] }}{{ turn.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>a{% endif %}"
)


def make_task(kind, folder, dtype, **settings):
    """Save a checkpoint in which the token that starts a turn is untrained. Return a task that trains it."""
    with without_hub_kernels():
        model = tiny_architecture(kind.partition(":")[0], **VARIANTS.get(kind, {}))
    with torch.no_grad():
        for table in (weight for weight in model.parameters() if weight.dim() == 2 and len(weight) == 320):
            table[259] = table[260]
    model.to(dtype).save_pretrained(folder / "base")
    byte_tokenizer(["<|turn|>"], TEMPLATE).save_pretrained(folder / "base")
    turns = [[("user", f"Bay {number}?"), ("assistant", "far " * (1 + number))] for number in range(4)]
    chats = [{"messages": [{"role": role, "content": text} for role, text in chat]} for chat in turns]
    (data := folder / "chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
    files = {"model": str(folder / "base"), "data": str(data), "eval_data": str(data), "layout": "messages"}
    files["data_version"] = 10  # the last that validates on trained rows, whose loss falls in a few steps
    return load_task("hf", {**files, "context": 64, "learning_rate": 0.01, **settings})


def load(kind, folder):
    """Load a folder with plain transformers, on the CPU."""
    with without_hub_kernels():
        return auto_class(kind.partition(":")[0]).from_pretrained(folder, dtype=torch.float32, use_kernels=False)


def own_loss(model, batch):
    """Return the model's own training loss, with its load-balancing loss if it has one."""
    if getattr(model.config.get_text_config(), "router_aux_loss_coef", 0):
        with suppress(IndexError):  # a dense model has no first router
            return model(**batch, use_cache=False, output_router_logits=True).loss
    return model(**batch, use_cache=False).loss


@torch.no_grad()
def next_token_loss(model, batch):
    logits = model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"], use_cache=False).logits
    return torch.nn.functional.cross_entropy(logits[:, :-1].mT, batch["labels"][:, 1:]).item()
