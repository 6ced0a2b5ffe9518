"""A result keeps what was trained, also in 16 bits, and keeps the files of its base."""

import json
from types import SimpleNamespace

import pytest
import torch
import transformers
from safetensors.torch import load_file

from isles.proto.errors import UsageError
from isles.workers.trainer.models.rounding import round_stochastically
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.tasks.model_card import model_card
from isles.workers.trainer.tasks.pretrained_base import DTYPES

pytestmark = pytest.mark.slow
IDS = torch.arange(40, 104).view(2, 32)
TEMPLATE = "{% for turn in messages %}{{ turn.role[0] }}:{{ turn.content }}</s>{% endfor %}{% if add_generation_prompt %}a:{% endif %}"  # noqa: E501


def task_of(model, data, **settings):
    return load_task("hf", {"model": str(model), "data": str(data), **settings})


def nudged(task, size):
    """Build the model, with each trained value raised by `size`."""
    model = task.build_model(1).eval()
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += size
    return model


def read(path):
    return json.loads(path.read_text())


def edit(path, without=(), **changes):
    path.write_text(json.dumps({key: value for key, value in read(path).items() if key not in without} | changes))


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


@pytest.mark.long
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("start", [0.0, 1.0, -1.0, 0.19])
@pytest.mark.parametrize("share", [0.1, -0.1])
def test_rounding_keeps_the_mean_of_a_change_below_one_step(dtype, start, share):
    exact = torch.full((300_000,), start).to(dtype)
    assert torch.equal(round_stochastically(exact.float(), dtype, "name").view(torch.int16), exact.view(torch.int16))
    change = share * torch.finfo(dtype).eps * (abs(start) or 1e-3) / 4
    rounded = round_stochastically(exact.float() + change, dtype, "name")
    assert len(rounded.unique()) <= 2
    assert (rounded.double() - exact.double()).mean().item() == pytest.approx(change, rel=0.05)


def test_a_weight_too_large_for_fp16_is_refused():
    with pytest.raises(UsageError, match="'head' has values too large for float16"):
        round_stochastically(torch.tensor([1e5]), torch.float16, "head")


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "dtype", "settings"),
    [
        ("llama", "bf16", {}),
        ("llama", "fp16", {"lora_rank": 4, "lora_target_modules": "q_proj", "lora_modules_to_save": "lm_head"}),
        ("mixtral", "bf16", {"lora_rank": 4}),
        ("gpt2", "bf16", {"lora_rank": 4, "load_in_4bit": True}),
    ],
)
def test_a_16_bit_result_keeps_changes_below_one_step(tiny_model, chat_file, tmp_path, kind, dtype, settings):
    base = tiny_model(kind, dtype=DTYPES[dtype], initializer_range=0.2, tie_word_embeddings=True, hidden_size=64)
    task, size = task_of(base, chat_file(), **settings), torch.finfo(DTYPES[dtype]).eps / 200
    results = {"start": (0, "fp32"), "exact": (size, "fp32"), "rounded": (size, "auto"), "again": (size, dtype)}
    for name, (change, saved_type) in results.items():
        task.save(nudged(task, change), tmp_path / name, merge=True, dtype=saved_type)
    start, exact, rounded = (load_file(tmp_path / name / "model.safetensors") for name in list(results)[:3])
    assert contents(tmp_path / "rounded") == contents(tmp_path / "again")
    assert rounded.keys() == load_file(base / "model.safetensors").keys()
    assert {values.dtype for values in rounded.values()} == {DTYPES[dtype]}
    assert read(tmp_path / "rounded" / "config.json") == read(base / "config.json")
    assert read(tmp_path / "exact" / "config.json")["dtype"] == "float32"
    wanted, kept = (torch.cat([(end[name] - start[name]).flatten() for name in start]) for end in (exact, rounded))
    assert not kept[wanted == 0].any()
    assert (kept @ wanted / (wanted @ wanted)).item() == pytest.approx(1, abs=0.1)


def test_weights_assigned_to_a_skeleton_round_as_the_trained_model_s_do(tiny_model, chat_file, tmp_path):
    task = task_of(tiny_model(dtype=torch.bfloat16, tie_word_embeddings=True), chat_file())
    model, skeleton = nudged(task, 1e-5), task.build_skeleton()
    skeleton.load_state_dict(model.state_dict(), assign=True)  # as `isles export` does; it unties the parameters
    task.save(skeleton, tmp_path / "skeleton", dtype="auto")
    task.save(model, tmp_path / "model", dtype="auto")
    assert contents(tmp_path / "skeleton") == contents(tmp_path / "model")


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
def test_merging_an_adapter_on_a_tied_head_leaves_the_embeddings(tiny_model, chat_file, tmp_path):
    task = task_of(tiny_model(tie_word_embeddings=True), chat_file(), lora_rank=4, lora_target_modules="lm_head")
    model = nudged(task, 0.05)
    logits = model(IDS).logits
    task.save(model, tmp_path / "out", merge=True)
    torch.testing.assert_close(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")(IDS).logits, logits)


@pytest.mark.long
@pytest.mark.parametrize("settings", [{"lora_modules_to_save": "lm_head,embed_tokens,norm"}, {"model_version": 1}])
def test_a_sample_is_computed_in_fp32_on_a_16_bit_base(tiny_model, chat_file, settings):
    task = task_of(tiny_model(dtype=torch.bfloat16), chat_file(), lora_rank=4, **settings)
    model, types = nudged(task, 0.01), set()
    for module in model.modules():
        if isinstance(module, torch.nn.Linear):
            module.register_forward_hook(lambda _module, _inputs, output: types.add(output.dtype))
    assert task.sample(model, "Where?", 2, temperature=0, seed=0).startswith("\n")
    assert types == {torch.float32}


def test_a_hybrid_model_without_attention_layers_is_sampled(tiny_model, chat_file):
    task = task_of(tiny_model("jamba", num_experts=1, num_experts_per_tok=1), chat_file())
    model, lengths = task.build_model(1).eval(), []
    assert set(model.config.layer_types) == {"linear_attention"}
    model.get_input_embeddings().register_forward_hook(lambda _module, inputs, _: lengths.append(inputs[0].shape[1]))
    assert task.sample(model, "Where?", 2, temperature=0, seed=0).startswith("\n")
    assert lengths[-1] == lengths[0] + 1  # without a cache, each pass needs all tokens


def test_rwkv_validates_the_model_that_it_trains(tiny_model, chat_file):
    task = task_of(tiny_model("rwkv", context_length=128, rescale_every=1), chat_file(), lora_rank=4)
    model = nudged(task, 0.05)
    torch.testing.assert_close(model.eval()(IDS).logits, model.train()(IDS).logits, rtol=0, atol=1e-3)


def test_an_adapter_cannot_be_saved_in_16_bits(tiny_model, chat_file):
    with pytest.raises(UsageError, match="--dtype needs --merge"):
        task_of(tiny_model(), chat_file(), lora_rank=4).saved_dtype(merge=False, dtype="bf16")


def test_a_card_states_no_loss_for_rounded_weights():
    record = SimpleNamespace(task_settings={"meta_is_chat": True, "lora_rank": 4}, rate_changes=())
    assert "1.2345" in model_card(record, 10, 1.2345, is_adapter=False)
    assert "1.2345" not in model_card(record, 10, 1.2345, is_adapter=False, is_rounded=True)


@pytest.mark.long
@pytest.mark.parametrize(("rank", "merge"), [(0, False), (4, False), (4, True)])
def test_a_result_has_the_files_of_a_base_from_transformers_4(tiny_model, chat_file, tmp_path, rank, merge):
    base, out = tiny_model(dtype=torch.bfloat16), tmp_path / "out"
    edit(base / "config.json", ["rope_parameters", "dtype"], rope_theta=5e5, torch_dtype="bfloat16")
    edit(base / "tokenizer_config.json", additional_special_tokens=["</s>"], chat_template=TEMPLATE)
    task = task_of(base, chat_file(), lora_rank=rank)
    task.save(task.build_model(1), out, merge=merge)
    for name in ("tokenizer.json", "tokenizer_config.json", "generation_config.json", *["config.json"] * merge):
        assert (out / name).read_bytes() == (base / name).read_bytes()
    if not rank:
        assert read(out / "config.json") == read(base / "config.json") | {"torch_dtype": "float32"}


def test_a_new_chat_template_replaces_the_one_in_the_tokenizer_s_config(tiny_model, chat_file, tmp_path):
    base, out = tiny_model(), tmp_path / "out"
    edit(base / "tokenizer_config.json", chat_template="old")
    (tmp_path / "own.jinja").write_text(TEMPLATE)
    task = task_of(base, chat_file(), chat_template=str(tmp_path / "own.jinja"))
    task.save(task.build_model(1), out)
    assert read(out / "tokenizer_config.json") == read(base / "tokenizer_config.json") | {"chat_template": TEMPLATE}
    assert (out / "chat_template.jinja").read_text() == TEMPLATE


def test_an_adapter_names_the_tokenizer_class_that_its_base_leaves_to_the_config(tiny_model, chat_file, tmp_path):
    base, out = tiny_model("gpt2", vocab_size=258), tmp_path / "out"
    (base / "tokenizer_config.json").write_text("{}")
    task = task_of(base, chat_file(), lora_rank=4)
    task.save(task.build_model(1), out)
    assert (out / "tokenizer.json").read_bytes() == (base / "tokenizer.json").read_bytes()
    result, published = (transformers.AutoTokenizer.from_pretrained(folder) for folder in (out, base))
    assert (type(result), result.eos_token) == (type(published), "<|endoftext|>")


def test_a_classifier_keeps_its_processor_and_changes_only_its_labels(tiny_model, image_folder, tmp_path):
    base, out = tiny_model("vit"), tmp_path / "out"
    (base / "preprocessor_config.json").write_text('{"feature_extractor_type": "ViTFeatureExtractor", "size": 16}')
    task = task_of(base, image_folder())
    task.save(task.build_model(1), out)
    assert (out / "preprocessor_config.json").read_bytes() == (base / "preprocessor_config.json").read_bytes()
    changed = {key for key, value in read(out / "config.json").items() if value != read(base / "config.json").get(key)}
    assert changed == {"id2label", "label2id", "problem_type"}
