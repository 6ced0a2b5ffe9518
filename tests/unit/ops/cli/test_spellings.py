"""Alternative spellings of counts, choices, addresses, flags and the run folder."""

from pathlib import Path

import click
import pytest

from isles.ops.cli.main import isles, run
from isles.ops.cli.options import Number, flag_overrides
from isles.ops.cli.spellings import add_spellings
from isles.ops.settings import parse_workers, section_models
from isles.proto.config.loader import Override, flag_name, from_assignment, resolve, variable_name
from isles.proto.errors import ConfigError
from isles.proto.runtime.extras import missing_library
from isles.proto.transport.address import Address


def setting(key, **sources):
    section, name = key.split(".")
    return getattr(resolve(section_models(), **sources).sections[section], name)


def command(name):
    return isles.get_command(None, name)


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("run.tokens", "10M", 10_000_000),
        ("run.tokens", "1e6", 1_000_000),
        ("run.tokens", "1.5B", 1_500_000_000),
        ("run.tokens", "8.2m", 8_200_000),
        ("run.seed", "9_007_199_254_740_993", 2**53 + 1),
        ("run.task", "GPT", "gpt"),
        ("run.task", "My:Task", "My:Task"),
        ("outer.state_cache_bytes", "2G", 2_000_000_000),
        ("worker.device", "CUDA:1", "cuda:1"),
        ("worker.region", "US", "us"),
        ("log.level", "DEBUG", "debug"),
        ("sync.codec_up", "Step1.5", "step1.5"),
        ("broker.bind", "localhost", "tcp://localhost"),
    ],
)
def test_flags_variables_and_files_accept_the_same_spellings(key, text, value, tmp_path):
    file = tmp_path / "settings.toml"
    file.write_text(f'{key} = "{text}"')
    assert setting(key, file=file) == value
    assert setting(key, environment={variable_name(key): text}) == value
    assert setting(key, flags=[Override(key, text, "a flag")]) == value


@pytest.mark.parametrize("text", ["1.5", "1e-3", "1.0005k", "M", "10MB", "nan", "1e999999999", "-1k"])
def test_invalid_counts_are_rejected(text):
    with pytest.raises(ConfigError, match="must be a whole number"):
        setting("run.tokens", environment={"ISLES_RUN__TOKENS": text})
    with pytest.raises(click.BadParameter):
        Number(1)(text)


def test_count_flags_accept_suffixes():
    assert Number(1)("2k") == 2000


def test_a_size_in_bytes_is_not_read_as_billions():
    with pytest.raises(ConfigError, match="512B"):
        resolve(section_models(), environment={"ISLES_OUTER__STATE_CACHE_BYTES": "512B"})


def test_workers_are_a_total_or_counts_per_region(tmp_path):
    file = tmp_path / "settings.toml"
    file.write_text("up.workers = 4")
    assert parse_workers(setting("up.workers", file=file)) == {"local": 4}
    assert parse_workers("US=2,Eu=1") == {"us": 2, "eu": 1}


@pytest.mark.parametrize("text", ["host:7700", "TCP://host:7700", "host:7700,7701,7702"])
def test_the_scheme_of_an_address_is_optional(text):
    assert Address.parse(text) == Address("host", 7700, 7701, 7702)


def test_an_empty_variable_is_unset_unless_the_setting_is_free_text():
    keys = ("run.tokens", "run.task", "task.corpus", "worker.device", "worker.precision", "worker.id")
    assert set(resolve(section_models(), environment={variable_name(key): "" for key in keys}).stated) == {"worker.id"}


@pytest.mark.parametrize(
    ("key", "flags"),
    [
        ("task.learning_rate", "--learning-rate --lr"),
        ("worker.gradient_accumulation", "--gradient-accumulation --grad-accum --gradient-accumulation-steps"),
    ],
)
def test_flag_aliases_set_the_same_setting(key, flags):
    worker = command("worker")
    for flag in flags.split():
        values = worker.make_context("worker", [flag, "3"]).params
        assert setting(key, flags=flag_overrides(worker.params, values)) == 3


@pytest.mark.parametrize("name", ["up", "init", "status", "doctor", "history", "replay", "check", "sample", "export"])
def test_two_different_run_folders_are_rejected(name, tmp_path, capsys):
    file = tmp_path / "file"
    file.touch()
    required = [word for one in command(name).params if one.required for word in (one.opts[0], str(file))]
    assert run([name, str(tmp_path / "a"), "--run-dir", str(tmp_path / "b"), *required]) == 2
    assert "two run folders" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [["folder"], ["--run-dir", "folder"]])
@pytest.mark.parametrize(("kind", "name"), [(click.Option, "--run-dir"), (click.Argument, "run")])
def test_the_callback_gets_the_run_folder_in_either_form(kind, name, arguments):
    declared = kind([name], type=click.Path(path_type=Path), default="other")
    built = add_spellings(click.Command("test", params=[declared], callback=dict))
    assert built.main(arguments, standalone_mode=False) == {declared.name: Path("folder")}


def test_a_file_from_an_unquoted_glob_is_not_taken_as_the_run_folder(capsys):
    assert run(["status", __file__]) == 2
    assert "quote the glob" in capsys.readouterr().err


def test_choices_of_subcommands_ignore_case():
    assert command("keys").commands["new"].make_context("new", ["a", "--role", "WORKER"]).params["role"] == "worker"


@pytest.mark.parametrize("name", ["transformers", "datasets", "peft", "PIL.Image", "pyarrow", "huggingface_hub"])
def test_a_missing_model_library_names_the_hf_extra(name):
    assert "pip install -e '.[hf]'" in str(missing_library(ModuleNotFoundError(name=name)))


def test_only_the_checkpoint_interval_that_an_earlier_release_wrote_by_default_counts_as_unset(tmp_path):
    key, file = "worker.checkpoint_seconds", tmp_path / "config.toml"
    earlier = "[worker]\n# seconds between checkpoints\ncheckpoint_seconds = {}\n"
    chosen = resolve(section_models(), flags=[from_assignment(f"{key}=10")]).to_toml()
    for text, seconds in (
        (earlier.format(10.0), None),
        (earlier.format(10.05), 10.05),
        (chosen, 10),
        (f"{key}=10", 10),
    ):
        file.write_text(text)
        assert setting(key, file=file) == seconds


@pytest.mark.parametrize(
    ("new", "old", "value"),
    [
        ("sync.accounting", "sync.books", "published"),
        ("sync.max_staleness", "sync.horizon_versions", 7),
        ("sync.sync_requests", "sync.has_cues", False),
        ("outer.max_token_rate_ratio", "outer.claim_factor", 7.5),
        ("outer.max_negative_cosine", "outer.opposition_max", 0.5),
        ("outer.max_consecutive_clips", "outer.clips_max", 7),
    ],
)
def test_only_a_file_may_have_the_former_name_of_a_setting(new, old, value, tmp_path):
    built, file = command("outer" if new.startswith("outer") else "worker"), tmp_path / "settings.toml"

    def sources(key):
        return {"environment": {variable_name(key): str(value)}}, {"flags": [from_assignment(f"{key}={value}")]}

    def flags(key):
        flag = flag_name(key, "outer")
        word = f"--no-{flag[2:]}" if value is False else f"{flag}={value}"
        return flag_overrides(built.params, built.make_context("test", [word]).params)

    file.write_text(f"{old} = {value!r}".lower())
    for source in ({"file": file}, {"flags": flags(new)}, *sources(new)):
        assert setting(new, **source) == value
        assert f"\n{new.partition('.')[2]} = " in resolve(section_models(), **source).to_toml()
    for source in sources(old):
        with pytest.raises(ConfigError, match=r"not a known setting|there is no setting"):
            setting(new, **source)
    with pytest.raises(click.NoSuchOption):
        flags(old)
    file.write_text(f"{old} = {value!r}\n{new} = {value!r}".lower())
    with pytest.raises(ConfigError, match=f"sets both {new} and its former name {old}"):
        setting(new, file=file)


def test_the_flag_deterministic_sets_its_setting():
    up = command("up")
    flags = flag_overrides(up.params, up.make_context("up", ["--deterministic"]).params)
    assert setting("sync.is_deterministic", flags=flags) is True
