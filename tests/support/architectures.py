"""Tiny checkpoints of any transformers architecture, made by shrinking its default config."""

import copy

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers.models.auto import modeling_auto

CAUSAL = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
MULTIMODAL = modeling_auto.MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES
PARAMETERS_MAX = 15_000_000
VOCABULARY = 320
SIZES = {
    VOCABULARY: "vocab_size unpadded_vocab_size decoder_vocab_size vocab_size_per_layer_input",
    256: "max_position_embeddings n_positions max_seq_len",
    96: "intermediate_size ffn_dim n_inner d_ff dff decoder_ffn_dim encoder_ffn_dim ffn_hidden_size d_inner "
    "intermediate_size_mlp dense_intermediate_size dim_ff mlp_intermediate_size",
    64: "hidden_size d_model n_embd embed_dim emb_dim embedding_size word_embed_proj_dim out_hidden_size lru_width "
    "input_embedding_size output_embedding_size embedding_dim attention_hidden_size projection_dim "
    "vision_output_dim projector_input_dim projector_output_dim output_proj_dims mm_embed_dim",
    32: "moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size expert_ffn_hidden_size "
    "moe_shared_expert_intermediate_size q_lora_rank o_lora_rank kv_lora_rank expert_intermediate_size",
    16: "head_dim d_head dim_head kv_channels v_head_dim global_head_dim swa_head_dim linear_key_head_dim "
    "linear_value_head_dim linear_head_dim index_head_dim mamba_chunk_size chunk_size sliding_window "
    "hidden_size_per_layer_input attention_chunk_size mamba_head_dim",
    8: "qk_rope_head_dim qk_nope_head_dim rotary_dim mamba_d_state state_size ssm_state_size mamba_n_heads "
    "mamba_num_heads laurel_rank",
    6: "num_experts num_local_experts n_routed_experts moe_num_experts zero_expert_num",
    4: "num_attention_heads n_head n_heads num_heads decoder_attention_heads encoder_attention_heads attention_heads "
    "num_key_value_heads linear_num_key_heads linear_num_value_heads linear_num_heads index_n_heads",
    2: "num_experts_per_tok num_experts_per_token moe_topk moe_top_k moe_k top_k_experts o_groups",
    1: "n_group topk_group n_groups mamba_n_groups first_k_dense_replace num_dense_layers",
    0: "num_kv_shared_layers",
}
"""A size -> the config fields that get it."""
DEPTHS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers", "decoder_layers", "encoder_layers", "depth")
DERIVED = ("qk_head_dim", "mamba_d_head", "mamba_d_ssm", "model_type", "transformers_version", "per_layer_config")
MROPE = {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 3, 3]}}
SMALL_TOWER = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "position_embedding_size": 16}
CHANGES = {
    "dots1": {"n_shared_experts": 1},
    "gemma4_text": {"global_head_dim": 32, "enable_moe_block": True},
    "gemma4": {"vision_config": SMALL_TOWER},
    "gemma4_unified_text": {"global_head_dim": 32},
    "glm4v_text": MROPE,
    "hrm_text": {"num_layers_per_stack": None},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"]},
    "mimo_v2_flash": {"num_key_value_heads": 2, "head_dim": 24},
    "minicpm3": {"initializer_range": 0.02},  # its default gives a loss of 24, which bf16 rounds by 2 %
    "mistral4": {"head_dim": 16, "rope_parameters": None},
    "xlstm": {"num_blocks": 2, "hidden_size": 128, "embedding_dim": 128},
    "zaya": {"num_experts_per_tok": 1},
    "falcon_h1": {"mamba_d_ssm": 128},
    "granitemoehybrid": {"layer_types": ["mamba", "attention"]},
    "mamba2": {"num_heads": 8},
    "qwen2_5_vl_text": MROPE,
    "qwen2_vl_text": MROPE,
    "qwen3_vl_text": MROPE,
    "qwen3_vl_moe_text": MROPE,
}
"""Additional config values that some model types need."""


def tiny_fields(config):
    """Return the fields of a config, shrunk. Lists by layer keep one layer of each kind."""
    fields = {name: value for name, value in config.to_dict().items() if name not in DERIVED}
    depth = next((fields[name] for name in DEPTHS if fields.get(name)), 0)
    by_layer = {name: one for name, one in fields.items() if isinstance(one, list) and len(one) == depth > 2}
    kinds = [repr(kind) for kind in zip(*(one for name, one in by_layer.items() if "type" in name), strict=True)]
    kept = sorted({0, 1, *map(kinds.index, kinds)})[:4]
    fields |= {name: [one[layer] for layer in kept] for name, one in by_layer.items()}
    fields |= {name: len(kept) for name in DEPTHS if name in fields}
    for size, names in SIZES.items():
        for name in set(names.split()) & fields.keys():
            fields[name] = [size] * len(fields[name]) if isinstance(fields[name], list) else size
    if {"qk_rope_head_dim", "head_dim"} <= fields.keys():  # latent attention
        fields["head_dim"] = fields["qk_rope_head_dim"]
    for name, value in fields.items():
        if name.endswith(("token_id", "token_index")) and value is not None:
            fields[name] = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}.get(name, VOCABULARY - 1)
        elif ("drop" in name or "jitter" in name) and isinstance(value, float):
            fields[name] = 0.0
        elif name in config.sub_configs and (inner := getattr(config, name)) is not None:
            fields[name] = tiny_fields(inner) | ({"model_type": inner.model_type} if inner.model_type else {})
    return fields | copy.deepcopy(CHANGES.get(config.model_type, {}))


def auto_class(kind):
    return transformers.AutoModelForMultimodalLM if kind in MULTIMODAL else transformers.AutoModelForCausalLM


def tiny_architecture(kind, **changes):
    """Build a random model of the published class. Raises any error if the type does not shrink in this way."""
    default = transformers.AutoConfig.for_model(kind)
    config = type(default)(**tiny_fields(default) | changes)
    with torch.device("meta"):
        size = auto_class(kind).from_config(copy.deepcopy(config)).num_parameters()
    if size > PARAMETERS_MAX:
        raise ValueError(f"{size:,} parameters remain")
    torch.manual_seed(0)
    return auto_class(kind).from_config(config).eval()


def byte_tokenizer(special=(), template=None):
    letters = ["<pad>", "<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    core = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
    core.pre_tokenizer, core.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>", eos_token="</s>")
    tokenizer.add_tokens(list(special), special_tokens=True)
    tokenizer.chat_template = template
    return tokenizer
