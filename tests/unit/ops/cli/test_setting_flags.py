"""A setting is declared once: its flags, and the lists that it belongs to, follow from the field."""

import json
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from isles.ops.cli import up
from isles.ops.cli.options import flag_overrides, load_config
from isles.ops.settings import section_models
from isles.proto.errors import ConfigError
from support.wait import WAIT_SECONDS

CONTRIBUTING = Path(__file__).parents[4] / "CONTRIBUTING.md"

WITH_NEW_FIELD = """
import importlib.util, json, sys

spec = importlib.util.find_spec("isles.workers.trainer.tasks.settings")
module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
source = spec.loader.get_source(spec.name).replace("    lora_alpha:", sys.argv[1] + "    lora_alpha:", 1)
exec(source, vars(module))

from isles.ops.cli import options, up
from isles.workers.trainer.tasks import model_card, sharing

command = up.build("up")
stated = options.flag_overrides(command.params, command.make_context("up", ["--use-dora"]).params)
settings = options.load_config(["task"], file=None, stated=stated).sections["task"]
lists = (sharing.LORA_ONLY, sharing.MODEL_ONLY, model_card.SHOWN_IF_SET)
print(json.dumps({
    "listed": ["lora_use_dora" in names for names in lists],
    "adopted": sharing.adopt(sharing.recorded(settings), {}).get("lora_use_dora"),
    "recorded by default": "lora_use_dora" in sharing.recorded(module.TaskSettings()),
}))
"""


@pytest.fixture(scope="module")
def command():
    return up.build("up")


def configured(command, *arguments):
    context = command.make_context("up", list(arguments))
    return load_config(section_models(), file=None, stated=flag_overrides(command.params, context.params))


def test_the_field_in_contributing_is_all_that_a_new_flag_needs():
    section = CONTRIBUTING.read_text(encoding="utf-8").partition("## Add a flag")[2]
    snippet = re.search(r"```python\n(.*?) *```", section, re.DOTALL)[1]
    field = "".join(f" {line}\n" for line in snippet.splitlines())
    program = [sys.executable, "-P", "-c", WITH_NEW_FIELD, field]
    result = subprocess.run(program, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {"listed": [True] * 3, "adopted": True, "recorded by default": False}


@pytest.mark.parametrize(
    ("key", "value", "flags"),
    [
        ("task.weight_decay", 0.25, "--weight-decay"),
        ("task.beta1", 0.25, "--adam-beta1"),
        ("task.beta2", 0.25, "--adam-beta2"),
        ("task.gradient_norm_max", 0.25, "--max-grad-norm"),
        ("task.warmup_fraction", 0.25, "--warmup-ratio --warmup-steps"),
        ("task.batch_size", 3, "--batch-size --per-device-train-batch-size"),
        ("task.context", 3, "--context --max-length"),
        ("task.lora_rank", 3, "--lora-rank --lora-r"),
        ("run.epochs", 3, "--epochs --num-train-epochs"),
    ],
)
def test_names_of_transformers_set_the_same_setting(command, key, value, flags):
    section, _, name = key.partition(".")
    for flag in flags.split():
        assert configured(command, flag, str(value)).stated_in(section) == {name: value}, flag


def test_a_number_of_warm_up_steps_is_refused(command):
    with pytest.raises(ConfigError, match=r"warmup_fraction = '100' must be a number of at least 0 and below 1"):
        configured(command, "--warmup-steps", "100")


def test_no_two_options_share_a_flag(command):
    flags = [flag for option in command.params for flag in (*option.opts, *option.secondary_opts)]
    assert len(flags) == len(set(flags))


def test_help_shows_no_single_default_where_the_model_decides(command):
    context = click.Context(command)
    texts = {option.opts[0]: option.get_help_record(context)[1] for option in command.params}
    assert "[default" not in texts["--learning-rate"]
    assert "[default: 0.9;" in texts["--adam-beta1"]
