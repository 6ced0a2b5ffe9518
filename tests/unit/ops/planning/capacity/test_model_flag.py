"""`isles plan --model` and `--measure`."""

import json

import pytest

from isles.ops.cli.main import run

pytestmark = pytest.mark.long

WIDTH, INNER, LAYERS, VOCABULARY = 5120, 14336, 40, 131072
CONFIG = {
    "model_type": "mistral",
    "hidden_size": WIDTH,
    "intermediate_size": INNER,
    "num_hidden_layers": LAYERS,
    "vocab_size": VOCABULARY,
    "head_dim": 128,
}


@pytest.fixture
def plan(capsys):
    def planned(*flags):
        assert run(["plan", "--json", *map(str, flags)]) == 0
        return json.loads(capsys.readouterr().out)

    return planned


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    return tmp_path


@pytest.mark.parametrize("is_tied", [False, True])
def test_a_config_alone_gives_the_sizes_of_a_new_run(plan, folder, is_tied):
    (folder / "config.json").write_text(json.dumps({**CONFIG, "tie_word_embeddings": is_tied}))
    found = plan("--model", folder)
    layer = WIDTH * (2 * 4096 + 2 * 1024 + 3 * INNER + 2)
    assert found["settings"]["parameters"] == LAYERS * layer + (2 - is_tied) * VOCABULARY * WIDTH + WIDTH
    assert found["settings"]["num_fragments"] > 100
    assert found["settings"]["interval_steps"] == found["automatic"][0]["interval_steps"]
    assert found["needs"]["device_bytes"] == 640 << 20  # the table is computed in windows


@pytest.mark.parametrize(("flags", "is_whitened"), [((), True), (("--learning-rate", 5e-7), False)])
def test_the_learning_rate_decides_whether_a_long_run_is_whitened(plan, folder, flags, is_whitened):
    *shorter, planned = plan("--model", folder, "--days", 1, *flags)["durations"]
    assert [found["steps"] for found in shorter] == [100, 1000, 10_000]
    assert (planned["steps"], planned["is_whitened"]) == (86_400, is_whitened)


def test_given_settings_win_even_if_they_equal_the_defaults(plan, folder):
    found = plan("--model", folder, "--num-fragments", 24, "--interval-steps", 24)["settings"]
    assert (found["num_fragments"], found["interval_steps"]) == (24, 24)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--model {} --parameters 1B", "only one"),
        ("--model {} --num-fragments 400", "363 trainable tensors"),
        ("--model {} --num-fragments 99999", "363 trainable tensors"),
        ("--model {}/..", "no config.json"),
        ("--revision main", "need --model"),
    ],
)
def test_bad_input_gives_a_clear_error(flags, text, folder, capsys):
    assert run(["plan", *flags.format(folder).split()]) == 2
    assert text in capsys.readouterr().err


@pytest.mark.parametrize("codec", ["step1.5", "fp32"])
def test_measured_rates_decide_the_cores(plan, codec):
    found = plan("--measure", "--parameters=2M", "--step-seconds=0.001", "--interval-steps=24", "--codec-down", codec)
    rates = found["settings"]["rates"]
    assert rates["is_local"]
    assert rates["learner"] > 0
    assert found["needs"]["learner_cores"] == pytest.approx(rates["learner"] * 0.002 / 0.024, abs=1e-3)


def test_a_hub_model_is_planned_without_its_weights(plan, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    assert plan("--model", "openai-community/gpt2")["settings"]["parameters"] == 124_439_808
    assert list(tmp_path.rglob("config.json"))
    assert not list(tmp_path.rglob("*.safetensors"))


def test_the_slow_case_doubles_the_time_of_merges_and_pauses_but_not_of_the_link(plan):
    found = plan("--up-gbit", 0.01, "--down-gbit", 0.01)
    usual, slow = (one["automatic"][1]["limits"] for one in (found, found["slow_case"]))
    ratios = [slow[name] / usual[name] for name in ("outer", "overhead", "link")]
    assert ratios == pytest.approx([2, 2, 1], rel=0.05)
