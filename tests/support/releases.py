"""Run the code of a release, and record what later versions must keep working.

    PYTHONPATH=tests python -P -m support.releases ARCHIVE

writes tests/compat/releases/ARCHIVE.tar.xz. The archive named after a commit has the release's examples, a list of the
names, flags, settings and events that its user docs show, and the small runs in `RUNS`, which it stopped half-way or
early. Those in `KILLED_RUNS` lost all their processes instead. Their data and base model are generated here, and their
keys protect nothing. An archive is written once: keys and timing differ each time.

From 0.3.0 on, the archive also has the results with which the release finished its deterministic runs, in `finished/`,
and that of 0.3.0 has a store in PostgreSQL and S3, in `shared/`. Recording it needs the servers of `make long`.
"""

import importlib
import inspect
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from contextlib import ExitStack, suppress
from pathlib import Path

from support.fork_server.client import ENTRY, RELEASED_ENTRY
from support.speed import python_path
from support.wait import WAIT_SECONDS, until

ROOT = Path(__file__).resolve().parents[2]
ARCHIVES = ROOT / "tests" / "compat" / "releases"
SETTINGS_PAGE = "docs/reference/settings.md"
ISLES = [sys.executable, "-P", "-c", ENTRY]
RELEASED_ISLES = [sys.executable, "-P", "-c", RELEASED_ENTRY]
"""The command of a release, for the environment that `check_out` returns."""
PLACEHOLDER = b"/RELEASE_FOLDER"
"""Stands for the folder of the recording in an archive's text files."""
TEXT_SUFFIXES = {".json", ".jsonl", ".md", ".toml"}
NUM_ROUNDS = 8
"""Committed rounds after which a recorded run is stopped."""
KEEP_HISTORY = "--set=broker.versions_kept=100000"
"""The spelling of `--keep-history` that all releases take."""

PUBLIC = {
    "isles": None,
    "isles.integrations": None,
    "isles.proto.errors": None,
    "isles.proto.client.route": ["Route"],
    "isles.proto.messages": ["Workload"],
}
"""Module -> its public names. None stands for `__all__`, or else for all that it defines."""

GPT = "--tokens=6000 --task.corpus=corpus --task.layers=1 --task.width=8 --task.heads=1 --set=task.context=8"
FIXED = "--sync.interval-steps=8 --sync.num-fragments=2"
DETERMINISTIC = "--deterministic"
ROLLED_BACK = "rolled-back"
"""The run that is stopped twice, and then taken back to its first stop."""
STOPPED_EARLY = "stopped-early"
"""The run that ends by itself, because its learning rate is too high for the validation loss to keep falling."""
ENDED = "ended"
"""The run that `isles finish` ends. A copy of it is in `volumes/`, as Compose keeps a run after NEXT_RUN=second."""
UNEQUAL = "unequal"
"""The run with a straggler. It gets five times the rounds, because few have work of both workers."""
LOWERED = "lowered"
"""The run whose budget is lowered to 6,000 tokens after its stop. Its data is private."""
WHITENED = "whitened"
"""The run with enough rounds, and a high enough rate, for its outer to whiten and to drop half of the residual."""
KILLED = "killed"
"""The run whose processes are all killed between two checkpoints of its outer."""
OUTBOX = "outbox"
"""The run that is killed while its relay holds offers that the home broker has not acknowledged."""
NEXT_RUN = """
from functools import partial
from pathlib import Path
from unittest.mock import Mock
from isles.ops.compose import flags, next_run, prepare

share = flags.parse_flags("--task.corpus corpus --seed 5", {"us": 1}).share_of("prepare")
volumes = next_run.RunVolumes(*(Path("volumes", name) for name in ("store", "last.json", "results", "saved")), Mock())
volumes.start_next("second", prepare.stated_settings(share), partial(prepare.prepare_next, share, logger=Mock()))
"""
OFTEN = "--set=evaluator.every_seconds_min=0.2 --set=evaluator.time_fraction_max=1 --set=evaluator.niceness=0"
REPEATABLE = f"--workers=us=1 --no-evaluator --model=base --data=chats.jsonl {FIXED} {DETERMINISTIC}"
PAIR = f"--workers=us=2 {GPT} --task.width=4 --sync.num-fragments=2"
DECAYING = f"{PAIR} --no-evaluator --tokens=40000 --learning-rate=0.01 --weight-decay=0.5"
CHECKPOINTS = "--set=outer.checkpoint_versions=8 --set=worker.checkpoint_seconds=0.5"
RUNS = {
    "2d94610": {"run": f"--workers=us=2 --relays {GPT} {FIXED}"},
    "a192928": {
        "run": f"--workers=us=2 {GPT} --sync.num-fragments=2",
        "lora": f"--workers=us=1 --no-evaluator --model=base --data=chats.jsonl --lora-rank=2 --epochs=1 {FIXED}",
        "sharded": f"--workers=us=1 --no-evaluator --ranks=2 --parallel=fsdp {GPT} {FIXED}",
    },
    "f0f8e32c": {
        "run": f"--workers=us=2 {GPT} --sync.num-fragments=2",
        "streamed": f"{REPEATABLE} --streaming --tokens=9000 --context=32 --learning-rate=0.003",
        "qlora": f"{REPEATABLE} --load-in-4bit --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
    "94fe3828": {
        "sites": f"--workers=us=1,eu=1 --no-evaluator --private-data --min-sites=2 {GPT} {FIXED}",
        "classifier": f"--workers=us=1 --no-evaluator --model=encoder --data=labelled.csv --epochs=1 --batch-size=4 "
        f"--learning-rate=0.003 {FIXED} {DETERMINISTIC}",
    },
    "c59699b6": {
        ROLLED_BACK: f"--workers=us=1 --no-evaluator {GPT} --tokens=12000 {FIXED} {DETERMINISTIC}",
        "t5": f"--workers=us=1 --no-evaluator --model=seq2seq --data=pairs.jsonl --epochs=1 --batch-size=4 "
        f"--learning-rate=0.003 {FIXED} {DETERMINISTIC}",
    },
    "2b818bff": {
        STOPPED_EARLY: f"--workers=us=1 {GPT} --tokens=60000 --learning-rate=0.2 {FIXED} {OFTEN} --save-best "
        "--early-stopping-patience=2",
        "classifier": f"--workers=us=1 --no-evaluator --model=encoder --data=repeated.csv --epochs=1 --batch-size=4 "
        f"--learning-rate=0.003 {FIXED} {DETERMINISTIC}",
    },
    "de1ead89": {
        "run": f"--workers=us=2 --no-evaluator {GPT} --tokens=12000 --sync.num-fragments=2 --sync.min-rounds=12",
        "classifier": f"--workers=us=1 --no-evaluator --model=encoder --data=repeated.csv --epochs=1 --batch-size=4 "
        f"--learning-rate=0.003 {FIXED} {DETERMINISTIC}",
    },
    "77651d4e": {
        ENDED: f"--workers=us=1 --no-evaluator {GPT} --tokens=12000 {FIXED}",
        "run": f"--after={ENDED} --workers=us=2 --no-evaluator {GPT} --tokens=12000 --sync.num-fragments=2 "
        "--sync.min-rounds=12",
        "lora": f"{REPEATABLE} --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
    "1f5edb56": {
        UNEQUAL: f"--workers=us=2 --no-evaluator {GPT} --tokens=16000 --sync.num-fragments=2 "
        "--set=worker.us-1.step_seconds=2",
        "lora": f"{REPEATABLE} --lora-rank=2 --epochs=1 --learning-rate=0.003",
        "classifier": f"--workers=us=1 --no-evaluator --model=encoder --data=repeated.csv --epochs=1 --batch-size=4 "
        f"--learning-rate=0.003 {FIXED} {DETERMINISTIC}",
    },
    "407b2f13": {
        LOWERED: f"--workers=us=1 --no-evaluator --private-data {GPT} --tokens=12000 {FIXED}",
        "lora": f"{REPEATABLE} --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
    "37463dd6": {
        WHITENED: f"--workers=us=2 --no-evaluator {GPT} --tokens=40000 --learning-rate=0.01 --sync.num-fragments=2",
        "lora": f"{REPEATABLE.replace('chats', 'tasks')} --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
    "782301a0": {
        WHITENED: DECAYING,
        "lora": f"{REPEATABLE.replace('chats', 'tasks')} --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
    "b5e92e38": {
        WHITENED: DECAYING,
        "lora": f"{REPEATABLE.replace('chats', 'tasks')} --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
    "602d6dd7": {
        WHITENED: DECAYING,
        "lora": f"{REPEATABLE.replace('chats', 'tasks')} --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
    "36d6c5d4": {
        WHITENED: DECAYING,
        "lora": f"{REPEATABLE.replace('chats', 'tasks')} --lora-rank=2 --epochs=1 --learning-rate=0.003",
    },
}
"""Release -> run folder -> flags of `isles up`."""
NEWEST = list(RUNS)[-1]
KILLED_WITH_OUTBOX = {
    KILLED: f"{DECAYING} {CHECKPOINTS}",
    OUTBOX: f"{PAIR} --relays --no-evaluator --weight-decay=0.5 {FIXED} {CHECKPOINTS}",
}
KILLED_RUNS = {
    "2d94610-killed": {KILLED: f"{PAIR} --tokens=12000 {FIXED} {CHECKPOINTS}"},
    "37463dd6-killed": {KILLED: f"{DECAYING} {CHECKPOINTS}"},
    "782301a0": KILLED_WITH_OUTBOX,
    "b5e92e38": KILLED_WITH_OUTBOX,
    "602d6dd7": KILLED_WITH_OUTBOX,
    "36d6c5d4": KILLED_WITH_OUTBOX,
}
"""Archive -> run folder -> flags of `isles up`. An archive's name begins with its release."""
SHARED_STORES = {"f0f8e32c"}
"""Releases that also continued their `run` in PostgreSQL and S3."""
PRIVACY_LEDGERS = {"94fe3828", "c59699b6"}
"""Releases that also took NUM_PRIVATE_STEPS steps with a privacy budget, in `private/`."""
NUM_PRIVATE_STEPS = 10
REGION_INVITES = {"de1ead89"}
"""Releases that also wrote `tokyo.invite` for their `run`, with a key for a relay."""
SHARED_SCHEMA, SHARED_BLOBS = "released-run", "s3://runs/released"


def extract(packed, folder):
    """Extract the bytes of a tar archive from this repository into `folder`."""
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(folder, filter="tar")


def check_out(commit, folder):
    """Unpack a commit as the package `isles` below `folder`; return an environment that imports it."""
    packed = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True).stdout
    extract(packed, folder / "isles")
    if (api := folder / "isles" / "isles").is_dir():  # the top of the package, as an installation has it
        shutil.copytree(api, api.parent, dirs_exist_ok=True)
    (folder / "isles" / "__init__.py").touch()
    if not (entry := folder / "isles" / "ops" / "main.py").exists():  # `RELEASED_ISLES` then fits every release
        entry.write_text("from isles.ops.cli.main import main\n")
    return {**os.environ, "PYTHONPATH": python_path(folder)}


def command_for(environment):
    """Return the command of the release whose `environment` this is, or that of the working tree for None."""
    return ISLES if environment is None else RELEASED_ISLES


def unpack(archive, folder):
    """Unpack an archive, as if its runs had been started in `folder`."""
    extract((ARCHIVES / f"{archive}.tar.xz").read_bytes(), folder)
    replace_in_texts(folder, PLACEHOLDER, bytes(folder))


def replace_in_texts(folder, old, new):
    for path in folder.rglob("*"):
        if path.suffix in TEXT_SUFFIXES and old in (text := path.read_bytes()):
            path.write_bytes(text.replace(old, new))


def file_bytes(*folders):
    return {path: path.read_bytes() for folder in folders for path in Path(folder).rglob("*") if path.is_file()}


def parameter_names(value):
    with suppress(TypeError, ValueError):
        return [*inspect.signature(value).parameters]
    return []


def words_in(text):
    """Return the names and flags in a text. A dotted name counts whole, and by its parts."""
    return {*re.findall(r"\w+", text), *re.findall(r"[\w.-]*\w", text)}


def command_flags(command, shown, words=()):
    flags = [flag for option in command.params for flag in (*option.opts, *option.secondary_opts) if flag[0] == "-"]
    yield " ".join(words), [flag for flag in flags if flag in shown]
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from command_flags(command.get_command(None, name), shown, (*words, name))


def public_values():
    for path, names in PUBLIC.items():
        module = importlib.import_module(path)
        own = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == path]
        for name in names or getattr(module, "__all__", own):
            yield f"{path}:", name, (value := getattr(module, name))
            for member in vars(value) if inspect.isclass(value) else ():
                yield f"{path}:{name}.", member, getattr(value, member)


def describe_interface(source):
    """List what the imported release offers, as far as the user docs in its folder `source` show it."""
    pages = [source / "README.md", *source.glob("docs/**/*.md"), *source.glob("examples/*.py")]
    shown = words_in("\n".join(map(Path.read_text, pages)))
    sections = re.findall(r"^## (\w+)$([\s\S]*?)(?=^## |\Z)", (source / SETTINGS_PAGE).read_text(), re.MULTILINE)
    return {
        "names": {
            owner + name: [one for one in parameter_names(value) if one in shown]
            for owner, name, value in public_values()
            if name[0] != "_" and name in shown
        },
        "flags": dict(command_flags(importlib.import_module("isles.ops.cli.main").isles, shown)),
        "settings": {name: re.findall(r"^\| `(\w+)`", table, re.MULTILINE) for name, table in sections},
        "events": dict(importlib.import_module("isles.proto.observability.events").EVENTS),
    }


def write_inputs(folder):
    """Write chats of unequal lengths, labelled texts and pairs, and a tiny random Llama, BERT and T5."""
    import tokenizers
    import transformers

    words = [f"w{number}" for number in range(40)]
    for name, num_prompts in (("chats", 40), ("tasks", 16)):  # data version 9 divides the larger groups
        with (folder / f"{name}.jsonl").open("w") as file:
            for number in range(400):
                reply = " ".join(words[number % 7 : 8 + number % 31])
                turns = {"user": words[number % num_prompts], "assistant": reply}
                messages = [{"role": role, "content": text} for role, text in turns.items()]
                print(json.dumps({"messages": messages}), file=file)

    vocabulary = {word: number for number, word in enumerate(["<unk>", "<eos>", "User", "Assistant", ":", *words])}
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, unk_token="<unk>", eos_token="<eos>")
    tokenizer.save_pretrained(folder / "base")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.set_seed(0)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(vocabulary), eos_token_id=1, **sizes))
    model.bfloat16().save_pretrained(folder / "base")

    rows = [f"w{number % 40} w{number % 7} w{number % 31},{('even', 'odd')[number % 2]}\n" for number in range(400)]
    (folder / "labelled.csv").write_text("text,label\n" + "".join(rows))
    (folder / "repeated.csv").write_text("text,label\n" + "".join(rows[:200] * 2))
    tokenizer.pad_token = "<unk>"
    tokenizer.save_pretrained(folder / "encoder")
    config = transformers.BertConfig(vocab_size=len(vocabulary), max_position_embeddings=32, **sizes)
    transformers.BertForMaskedLM(config).save_pretrained(folder / "encoder")

    pairs = [{"prompt": " ".join(words[n % 7 : 8 + n % 13]), "completion": f"w{n % 7} w{n % 13}"} for n in range(400)]
    (folder / "pairs.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    tokenizer.save_pretrained(folder / "seq2seq")
    sizes = {"d_model": 16, "d_ff": 16, "d_kv": 8, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(vocab_size=len(vocabulary), decoder_start_token_id=0, **sizes)
    transformers.T5ForConditionalGeneration(config).save_pretrained(folder / "seq2seq")


def count_rounds(log):
    return log.read_text().count("round.committed") if log.exists() else 0


def python_without_scripts(folder):
    """Link this virtual environment into `folder`, less its scripts, and return its Python.

    The launcher of 0.1.0 starts its children with any `isles` beside its Python, which is the working tree's.
    """
    if not (python := folder / "bin" / "python").exists():
        python.parent.mkdir(parents=True)
        python.symlink_to(sys.executable)
        for name in ("pyvenv.cfg", "lib"):
            (folder / name).symlink_to(Path(sys.prefix, name))
    return python


def start_run(folder, name, flags, environment):
    command = [python_without_scripts(folder.with_name("venv")), *RELEASED_ISLES[1:], "up", f"--run-dir={name}"]
    arguments = [KEEP_HISTORY, "--step-seconds=0.05", *flags.split()]
    return subprocess.Popen([*command, *arguments], cwd=folder, env=environment)


def run_half_way(folder, name, flags, environment):
    log = folder / name / "logs" / "broker.jsonl"
    num_rounds = count_rounds(log) + NUM_ROUNDS * (5 if name in (UNEQUAL, WHITENED) else 1)
    with start_run(folder, name, flags, environment) as process:
        try:
            if name == STOPPED_EARLY:
                process.wait(10 * WAIT_SECONDS)
            else:
                until(lambda: count_rounds(log) >= num_rounds, f"the rounds of {name}", [process])
        finally:
            process.terminate()
    assert 0 < json.loads((folder / name / "summary.json").read_text())["progress"] < 1, name


def run_until_killed(folder, name, flags, environment):
    from support import killed_runs

    run, num_rounds = folder / name, NUM_ROUNDS * (1 if name == OUTBOX else 3)
    with start_run(folder, name, flags, environment) as process:
        try:
            until(lambda: count_rounds(run / "logs/broker.jsonl") >= num_rounds, f"the rounds of {name}", [process])
            if name == OUTBOX:
                killed_runs.fill_outbox(process, run)
        finally:
            killed_runs.kill_all(process)
    if name == KILLED:
        assert all(0 < checkpoint < head.version for checkpoint, head in killed_runs.checkpoints_and_heads(run))


def train_on_and_roll_back(folder, name, environment):
    """Continue a stopped run, and take it back to that stop. Keep the release's list of points."""
    first_stop = count_rounds(folder / name / "logs" / "broker.jsonl")
    run_half_way(folder, name, "", environment)
    command = [*RELEASED_ISLES, "rollback", name, f"--to={first_stop}", "--json"]
    (folder / "points.json").write_bytes(subprocess.check_output(command, cwd=folder, env=environment))


def end_and_keep(folder, name, environment):
    """End a stopped run with `isles finish`, and let Compose's next run replace a copy of it."""
    subprocess.run([*RELEASED_ISLES, "finish", name], cwd=folder, env=environment, check=True)
    shutil.copytree(folder / name / "store", folder / "volumes/store")
    (results := folder / "volumes/results").mkdir()
    for file in ("summary.json", "model.safetensors"):
        shutil.copy(folder / name / file, results)
    subprocess.run([sys.executable, "-P", "-c", NEXT_RUN], cwd=folder, env=environment, check=True)


def finish_a_copy(folder, name, environment):
    """Keep the summary and weights with which the release finishes a run, and leave the run as it was."""
    run, stopped, results = folder / name, folder / "stopped", folder / "finished" / name
    shutil.copytree(run, stopped)
    subprocess.run([*RELEASED_ISLES, "up", f"--run-dir={name}"], cwd=folder, env=environment, check=True)
    results.mkdir(parents=True)
    for path in (run / "summary.json", *([*run.glob("model/*.safetensors")] or [run / "model.safetensors"])):
        shutil.copy(path, results)
    shutil.rmtree(run)
    stopped.rename(run)


def train_on_shared_store(index, folder, is_done, environment=None):
    """Run a broker on a copy of `run` in a shared store, with an outer and a worker, until `is_done(log, worker)`."""
    from support.ports import free_address

    address, log = free_address(), folder / "shared" / "broker.jsonl"
    with ExitStack() as stack:

        def start(*arguments):
            process = subprocess.Popen([*command_for(environment), *arguments], cwd=folder, env=environment)
            stack.callback(process.wait, WAIT_SECONDS)
            stack.callback(process.terminate)
            return process

        places = (f"--index={index}", f"--blobs={SHARED_BLOBS}", "--store=cache", "--keys=run/keys")
        broker = start("broker", *places, f"--port={address.control_port}", f"--log-file={log}")
        outer = start("outer", f"--broker={address}", "--key=run/keys/outer.key")
        own = ("--id=us-0", "--key=run/keys/us-0.key", "--checkpoint-dir=shared/workers", "--task.corpus=corpus")
        worker = start("worker", f"--broker={address}", *own, "--step-seconds=0.02")
        until(lambda: is_done(log, worker), "the training", [broker, outer, worker])
    return worker.returncode


def record_shared_store(folder, environment):
    """Let the release continue a copy of `run` in PostgreSQL and S3. Keep a dump, the objects and its own reports."""
    from support.replicas import Dump
    from support.servers import S3, Postgres

    shared = folder / "shared"
    shutil.copytree(folder / "run" / "workers", shared / "workers")
    shutil.copy(folder / "run" / "logs" / "broker.jsonl", shared)
    num_rounds = count_rounds(shared / "broker.jsonl") + 2
    with Postgres() as postgres, S3() as s3:
        index, environment = postgres.url(SHARED_SCHEMA), environment | s3.environment

        def isles(*arguments):
            return subprocess.check_output([*RELEASED_ISLES, *arguments], cwd=folder, env=environment)

        isles("store", "copy", "run", index, f"--blobs={SHARED_BLOBS}")
        train_on_shared_store(index, folder, lambda log, _: count_rounds(log) >= num_rounds, environment)
        (shared / "history.json").write_bytes(isles("history", index, "--json"))
        isles("export", index, "--output=shared/model.safetensors")
        (shared / "index.sql").write_text(Dump(postgres, index).text)
        for key in s3.keys(SHARED_BLOBS):
            (path := shared / "objects" / key).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(bytes(s3.client(SHARED_BLOBS).get(key).bytes()))
    shutil.rmtree(folder / "cache")


def train_private_site(folder, num_steps, environment=None):
    """Train in `private/` with an epsilon for `num_steps` in all. Return the epsilon spent before and after."""
    from support import private_site
    from support.ports import free_address

    address = free_address()
    services = [["broker", "--store=private/store", f"--port={address.control_port}"], ["outer", f"--broker={address}"]]
    with ExitStack() as stack:
        for arguments in services:
            process = subprocess.Popen([*command_for(environment), *arguments], cwd=folder, env=environment)
            stack.callback(process.wait, WAIT_SECONDS)
            stack.callback(process.terminate)
        epsilon = private_site.epsilon_for(num_steps)
        command = [sys.executable, "-P", private_site.__file__, str(address), "private", str(epsilon)]
        output = subprocess.check_output(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL)
    return [float(line) for line in output.split()]


def without_owner(entry):
    entry.uid, entry.gid, entry.uname, entry.gname, entry.mtime = 0, 0, "", "", 0
    return entry


def record_release(commit, source, folder, environment):
    """Write all that the archive of a release has, except its killed runs."""
    shutil.copytree(source / "examples", folder / "examples")
    describe = [sys.executable, "-P", "-m", "support.releases", "--interface", source]
    paths = {"PYTHONPATH": os.pathsep.join([environment["PYTHONPATH"], str(ROOT / "tests")])}
    (folder / "interface.json").write_bytes(subprocess.check_output(describe, env=environment | paths))
    write_inputs(folder)
    for name, flags in RUNS[commit].items():
        run_half_way(folder, name, flags, environment)
        if name == ROLLED_BACK:
            train_on_and_roll_back(folder, name, environment)
        if name == ENDED:
            end_and_keep(folder, name, environment)
        if name == LOWERED:
            subprocess.run([*RELEASED_ISLES, "change", name, "--tokens=6000"], cwd=folder, env=environment, check=True)
        if DETERMINISTIC in flags:
            finish_a_copy(folder, name, environment)
    if commit in SHARED_STORES:
        record_shared_store(folder, environment)
    if commit in REGION_INVITES:
        flags = ("--keys=run/keys", "--broker=tcp://203.0.113.7:7741", "--region=tokyo", "--with-relay")
        subprocess.run([*RELEASED_ISLES, "invite", *flags], cwd=folder, env=environment, check=True)
    if commit in PRIVACY_LEDGERS:
        train_private_site(folder, NUM_PRIVATE_STEPS, environment)


def record(name, temporary):
    commit, source, folder = name.partition("-")[0], temporary / "code" / "isles", temporary / "archive"
    packed = ARCHIVES / f"{name}.tar.xz"
    assert not packed.exists(), f"{packed} exists, and must never change."
    environment = check_out(commit, source.parent) | {"HF_HOME": str(temporary / "cache")}
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    if "version" in project:  # the release reads it from the installed metadata, which is that of the working version
        (metadata := source.parent / "isles.dist-info").mkdir()
        (metadata / "METADATA").write_text(f"Name: isles\nVersion: {project['version']}\n")
    (folder / "corpus").mkdir(parents=True)
    (folder / "corpus" / "lines.txt").write_text("".join(f"line {number} of the corpus\n" for number in range(600)))
    if name == commit:
        record_release(commit, source, folder, environment)
    for run, flags in KILLED_RUNS.get(name, {}).items():
        run_until_killed(folder, run, flags, environment)
    for lease in folder.rglob("lease"):  # on another machine, a test would wait for it to expire
        lease.unlink()
    replace_in_texts(folder, bytes(folder), PLACEHOLDER)
    for index in folder.rglob("index.sqlite"):  # it names saved models; a text of equal length keeps it valid
        index.write_bytes(index.read_bytes().replace(bytes(folder), PLACEHOLDER.ljust(len(bytes(folder)), b"_")))
    local = (bytes(temporary), bytes(ROOT), os.fsencode(sys.prefix))
    leaks = [path for path in folder.rglob("*") if path.is_file() and any(one in path.read_bytes() for one in local)]
    assert not leaks, f"These files contain a path of this machine: {leaks}"
    with tarfile.open(packed, "w:xz") as archive:
        for path in sorted(folder.iterdir()):
            archive.add(path, path.name, filter=without_owner)


if __name__ == "__main__":
    if sys.argv[1] == "--interface":
        json.dump(describe_interface(Path(sys.argv[2])), sys.stdout)
    else:
        with tempfile.TemporaryDirectory() as temporary:
            record(sys.argv[1], Path(temporary).resolve())
