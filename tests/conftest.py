"""Settings and fixtures for all tests."""

import gc
import json
import os
import secrets
import signal
import sys

import pytest
from hypothesis import settings

from isles.proto.runtime.exit_collection import skip_last_collection
from isles.workers.tracking.file_keeper import FileKeeper
from isles.workers.tracking.observer import Observer
from support import speed
from support.leaks import leak_watch, record_starts  # noqa: F401 - fixture
from support.servers import postgres, postgres_server, s3, s3_server  # noqa: F401 - fixtures
from support.speed import quick_child_processes  # noqa: F401 - fixture
from support.start_barrier import start_together  # noqa: F401 - fixture
from support.wait import TIME_SCALE

pytest_plugins = ["support.cpu_time", "support.fork_server.plugin", "support.resume"]
collect_ignore = ["gpu"]  # needs a process of its own: `pytest tests/gpu`

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # TRL would report each trainer to the Hub
settings.register_profile("isles", deadline=None, derandomize=False)  # under CI=true it would ignore the seed
settings.load_profile("isles")
record_starts()
Observer.current = Observer(os.getcwd())  # or each learner in this process would digest all tests as its script


def pytest_sessionstart():
    """Handle the signals that `nohup` or `&` ignores, because children would otherwise ignore them too."""
    for number in (signal.SIGHUP, signal.SIGINT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers():
    return speed.count_processes()


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session):
    gc.disable()  # the libraries and the collected tests live until the exit
    speed.compile_a_share(session.config)
    speed.import_a_share(session.config)


def pytest_ignore_collect(collection_path, config):
    return speed.needs_no_import(collection_path, config) or None  # False would override the other rules


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    found = yield
    if isinstance(found, list):  # the variants of one test
        speed.move_variants_to_soak(found)
    return found


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    """Scale each selected test's timeout like the limit of its waits."""
    speed.check_long_marks(items)
    yield
    if TIME_SCALE != 1:
        for item in items:
            item.add_marker(pytest.mark.timeout(TIME_SCALE * speed.timeout_seconds(item)), append=False)


def pytest_collection_finish():
    skip_last_collection()
    gc.freeze()
    gc.enable()


def pytest_runtest_setup(item):
    speed.freeze_before_a_new_file(item)


@pytest.fixture(scope="session", autouse=True)
def _shared_state_home(tmp_path_factory):
    """Keep what shared fixtures write, such as privacy ledgers, out of the user's home folder."""
    os.environ["XDG_STATE_HOME"] = str(folder := tmp_path_factory.mktemp("state"))
    return folder


@pytest.fixture(autouse=True)
def state_home(_shared_state_home):
    """Give each test a state folder of its own, which does not exist yet."""
    os.environ["XDG_STATE_HOME"] = str(folder := _shared_state_home / secrets.token_hex(8))
    yield folder
    os.environ["XDG_STATE_HOME"] = str(_shared_state_home)


@pytest.fixture(autouse=True)
def _outlive_sigterm(leak_watch):  # noqa: F811 - the timers must end before the check for leaks
    """Cancel the deadline of a test that has sent SIGTERM to a learner in this process, which would end pytest."""
    yield
    if module := sys.modules.get("isles.workers.learner.stop.deadline"):
        module.DEADLINE.cancel()


class _Forgetful(set):
    def add(self, _):
        pass


@pytest.fixture(autouse=True)
def _learners_as_processes():
    """Let a new learner in this process stand for a restarted worker, which may join a run that it has finished."""
    if module := sys.modules.get("isles.workers.learner.session.repeated_join"):
        module._LEFT = _Forgetful()


@pytest.fixture(autouse=True)
def _leave_run():
    """Stop treating this process's files as those of a worker, after a test in which it has joined a run."""
    yield
    if module := sys.modules.get("isles.workers.learner.loop.write_hooks"):
        vars(module.thread).clear()
        module.saved_elsewhere.clear()
    FileKeeper.current = FileKeeper()


@pytest.fixture(autouse=True)
def _forget_compiled_code():
    """Reset torch.compile after a test that has used it: its limit of graphs for a function counts per process."""
    yield
    if (frames := sys.modules.get("torch._dynamo.convert_frame")) and frames.input_codes.seen:
        sys.modules["torch"].compiler.reset()


@pytest.fixture
def tiny_model(tmp_path, monkeypatch):
    """Save a small random transformers model of the given kind; return its folder. Nothing is downloaded."""
    import torch
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    size = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    text = {"vocab_size": 257, "max_position_embeddings": 128, "bos_token_id": 256, "eos_token_id": 256}

    def make(kind="llama", seed=0, dtype=torch.float32, **changes):
        folder = tmp_path / f"{kind}-{seed}"
        torch.manual_seed(seed)
        if kind == "vit":
            config = transformers.ViTConfig(**size, image_size=16, patch_size=8, num_labels=5)
            transformers.AutoModelForImageClassification.from_config(config).save_pretrained(folder)
            transformers.ViTImageProcessorPil(size={"height": 16, "width": 16}).save_pretrained(folder)
            return folder
        experts = {"num_local_experts": 4, "num_experts_per_tok": 2} if kind == "mixtral" else {}
        config = transformers.AutoConfig.for_model(kind, **size | text | experts | {"num_key_value_heads": 2} | changes)
        transformers.AutoModelForCausalLM.from_config(config).to(dtype).save_pretrained(folder)
        alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
        tokenizer = Tokenizer(models.BPE({letter: number for number, letter in enumerate(alphabet)}, []))
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
        transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>").save_pretrained(folder)
        return folder

    return make


@pytest.fixture
def chat_file(tmp_path):
    """Write one short chat for each number, of unequal lengths; return the file."""

    def make(numbers=range(40), name="chats.jsonl"):
        lines = []
        for number in numbers:
            question = {"role": "user", "content": f"Where is crate {number}?"}
            answer = {"role": "assistant", "content": f"Ahoy! Crate {number} is {'far ' * (number % 4)}below deck."}
            lines.append(json.dumps({"messages": [question, answer]}) + "\n")
        (tmp_path / name).write_text("".join(lines), encoding="utf-8")
        return tmp_path / name

    return make


@pytest.fixture
def image_folder(tmp_path):
    """Write `count` plain images of each colour, one class per folder; return the top folder."""
    from PIL import Image

    def make(name="images", colours=("blue", "green", "red"), count=16):
        for colour in colours:
            (tmp_path / name / colour).mkdir(parents=True)
            for number in range(count):
                image = Image.new("RGB", (20 + number, 20), colour)
                image.paste("white", (0, 0, 1 + number % 7, 3))
                image.save(tmp_path / name / colour / f"{number}.png")
        return tmp_path / name

    return make
