"""The settings of `--hosts`, and what each host is sent."""

import io
import tomllib
from functools import cache
from pathlib import Path
from unittest.mock import Mock

import pytest
from rich.console import Console

from isles.ops.follow.live import HostView, LineDisplay, ProgressView, render
from isles.ops.hosts.host_list import Host
from isles.ops.hosts.logins import Logins
from isles.ops.hosts.uploads import find_uploads, remote_name
from isles.ops.launcher import host_plans, host_settings, trial
from isles.ops.launcher.host_plans import HostPlanner
from isles.ops.launcher.host_settings import check_hosts, with_hosts
from isles.ops.launcher.keys import make_run_keys
from isles.ops.launcher.prepare import derived_keys
from isles.ops.launcher.remote_workers import RemoteWorkers
from isles.ops.launcher.run_config import bind_to_folder, merge_with_stored, with_derived
from isles.ops.launcher.script import WorkerScript
from isles.ops.processes.child import Child
from isles.ops.run_dir import RunFolder, State
from isles.ops.settings import section_models
from isles.proto.config.loader import from_assignment, resolve
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget

HOST = Host("us", "gpu1")
build_wheel_once = cache(host_plans.build_wheel)
list_versions_once = cache(host_plans.installed_versions)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(host_settings, "count_gpus", lambda: 0)
    monkeypatch.setattr(host_plans, "build_wheel", build_wheel_once)
    monkeypatch.setattr(host_plans, "installed_versions", list_versions_once)
    return RunFolder(tmp_path / "run")


def configure(folder, *assignments):
    models = section_models(has_own_task=any(text.startswith("run.task") for text in assignments))
    requested = resolve(models, flags=map(from_assignment, assignments))
    return with_hosts(merge_with_stored(folder, with_derived(requested), None), requested)


def make_planner(folder, *assignments, script=(), **per_worker):
    state = State(worker_settings={f"us-gpu1.{key}": value for key, value in per_worker.items()})
    config = bind_to_folder(folder, state, configure(folder, "up.hosts=us=gpu1", *assignments), has_port=False)
    make_run_keys(folder.keys, ["us-gpu1"])
    return HostPlanner(folder, state, config, derived_keys(config), WorkerScript(script, {}, {}) if script else None, 0)


def touch(*names):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("x")


def copied(plan):
    return sorted(
        str(one.content.relative_to(Path.cwd())) for one in find_uploads([*plan.patterns, *plan.source_patterns])
    )


@pytest.mark.parametrize(("flags", "local", "learners"), [((), [], 2), (("up.workers=1",), ["local-0"], 3)])
def test_local_workers_start_only_on_request_and_all_count_as_learners(folder, flags, local, learners):
    config = configure(folder, "up.hosts=a,b", *flags)
    assert (list(config.sections["up"].worker_ids), config.sections["run"].learners) == (local, learners)


def test_a_stored_run_keeps_its_hosts_from_any_folder_until_others_are_given(folder, tmp_path, monkeypatch):
    touch("hosts", "extra.txt")
    folder.path.mkdir()
    folder.config.write_text(configure(folder, "up.hosts=@hosts", "up.copy_paths=extra.txt").to_toml())
    monkeypatch.chdir(folder.path)
    up = configure(folder).sections["up"]
    assert (up.hosts, up.copy_paths, up.worker_ids) == (f"@{tmp_path}/hosts", f"{tmp_path}/extra.txt", {})
    assert list(configure(folder, "up.hosts=", "up.workers=1").sections["up"].worker_ids) == ["local-0"]


def test_a_stored_run_keeps_its_number_of_learners_unless_workers_are_given(folder):
    folder.path.mkdir()
    folder.config.write_text(configure(folder, "up.hosts=a,b", "run.learners=7").to_toml())
    requests = [(), ("up.hosts=a,b,c",), ("up.workers=2",)]
    assert [configure(folder, *flags).sections["run"].learners for flags in requests] == [7, 3, 4]


def test_learners_follow_a_list_of_hosts_that_changed_before_the_run_started(folder):
    Path("hosts").write_text("a")
    folder.path.mkdir()
    folder.config.write_text(configure(folder, "up.hosts=@hosts").to_toml())
    Path("hosts").write_text("a\nb\nc")
    assert configure(folder).sections["run"].learners == 3


@pytest.mark.parametrize("names", [["a.txt"], ["a.txt", "b.txt"]])
def test_files_are_copied_from_a_folder_with_a_comma_in_its_name(folder, tmp_path, monkeypatch, names):
    touch(*(f"Smith, Jo/{name}" for name in names))
    monkeypatch.chdir(tmp_path / "Smith, Jo")
    planner = make_planner(folder, f"up.copy_paths={','.join(names)}", script=["x"])
    assert copied(planner.plan(HOST)) == names
    folder.config.write_text(planner.config.to_toml())
    assert copied(make_planner(folder, script=["x"]).plan(HOST)) == names


def test_the_evaluator_does_not_ask_for_a_gpu_that_only_the_hosts_have(folder):
    assert make_planner(folder, "worker.device=cuda").config.sections["evaluator"].device == "auto"


@pytest.mark.parametrize(
    ("assignment", "shown"),
    [
        ("up.hosts=", "or 0 with --hosts"),
        ("up.hosts=,", "names no host"),
        ("up.hosts=outer=2", "also the name of a local process"),
        ("up.requirements=none.txt", "--requirements none.txt is not a file"),
        ("up.copy_paths=none", "--copy none does not exist"),
        ("up.torch_source=.", "is not a folder with wheels"),
        ("up.torch_source=https://me:password@127.0.0.1:1/whl", "has credentials in its URL"),
        ("up.forward_env=UNSET_HERE", "UNSET_HERE, which is not set here"),
        ("up.forward_env=HF_TOKEN=hf_abc", "^--forward-env takes names of variables(?!.*hf_abc)"),
    ],
)
def test_bad_settings_are_refused_before_any_login(folder, assignment, shown):
    with pytest.raises(ConfigError, match=shown):
        check_hosts(configure(folder, "up.hosts=a", "up.workers=0", "up.outers=2", assignment), Logins())


def test_host_settings_need_hosts(folder):
    with pytest.raises(ConfigError, match="has no effect without --hosts"):
        configure(folder, "up.forward_env=HOME")


def test_each_local_source_of_a_mixture_is_copied(folder, tmp_path):
    touch("a.jsonl", "b/c.jsonl")
    plan = make_planner(folder, "task.data=a.jsonl\nowner/name\nb").plan(HOST)
    assert copied(plan) == ["a.jsonl", "b/c.jsonl"]
    sources = tomllib.loads(plan.make_job("/r", 0).config)["task"]["data"].split("\n")
    assert sources == [f"/r/{remote_name(tmp_path / 'a.jsonl')}", "owner/name", f"/r/{remote_name(tmp_path / 'b')}"]


@pytest.mark.parametrize(("given", "seed"), [("", "0"), ("random", "0"), ("7", "7")])
def test_a_host_gets_the_hash_seed_of_the_local_workers(folder, monkeypatch, given, seed):
    monkeypatch.setenv("PYTHONHASHSEED", given)
    assert make_planner(folder).plan(HOST).make_job("/r", 0).variables["PYTHONHASHSEED"] == seed


def test_streamed_data_is_not_copied_and_a_signature_is_only_in_the_environment(folder, tmp_path):
    touch("b/c.jsonl")
    sources = f"{tmp_path}/b\nhttps://host.invalid/a.jsonl?Signature=5ecre7"
    plan = make_planner(folder, f"task.data={sources}", "task.streaming=true").plan(HOST)
    job = plan.make_job("/r", 0)
    assert (copied(plan), job.variables["ISLES_TASK__DATA"]) == ([], sources)
    assert "5ecre7" not in f"{plan.signature} {job.config} {job.command}"


@pytest.mark.parametrize(("data", "named"), [("b", "b"), ("b/*.jsonl", "b"), ("b/*.jsonl", "b/*.jsonl")])
def test_streamed_data_that_is_copied_on_request_is_read_from_the_copy(folder, tmp_path, data, named):
    touch("b/c.jsonl")
    plan = make_planner(folder, f"task.data={data}", "task.streaming=true", f"up.copy_paths={named}").plan(HOST)
    assert copied(plan) == ["b/c.jsonl"]
    assert tomllib.loads(plan.make_job("/r", 0).config)["task"]["data"] == f"/r/{remote_name(tmp_path / data)}"


def test_a_url_is_not_taken_for_a_folder_with_the_name_of_its_scheme(folder):
    touch("hf/private.jsonl")
    plan = make_planner(folder, "task.data=hf://datasets/owner/name").plan(HOST)
    assert copied(plan) == []
    assert tomllib.loads(plan.make_job("/r", 0).config)["task"]["data"] == "hf://datasets/owner/name"


def test_a_host_gets_the_named_files_its_own_key_and_settings_that_point_to_the_copies(folder, tmp_path):
    touch("data/a.jsonl", "data/b.csv", "held-out/c.jsonl", "other.jsonl")
    plan = make_planner(folder, "task.data=data/*.jsonl", "task.eval_data=held-out:en").plan(HOST)
    assert copied(plan) == ["data/a.jsonl", "held-out/c.jsonl"]
    job = plan.make_job("/r", 0)
    settings = tomllib.loads(job.config)
    assert settings.keys() == {"run", "sync", "task", "worker", "log"}
    assert settings["task"]["data"] == f"/r/{remote_name(str(tmp_path))}/data/*.jsonl"
    assert settings["task"]["eval_data"] == f"/r/{remote_name(str(tmp_path))}/held-out:en"
    assert settings["worker"]["broker_timeout_seconds"] == 1800
    assert str(folder.path) not in job.config
    assert job.key == (folder.keys / "us-gpu1.key").read_text()
    assert plan.installation.extras == "train,hf"


def test_a_site_gets_only_its_own_private_data_and_hub_names_are_not_copied(folder, tmp_path):
    touch("shared.jsonl", "site.jsonl")
    settings = ("task.data=shared.jsonl", "task.model=owner/model")
    plan = make_planner(folder, *settings, data=str(tmp_path / "site.jsonl"), batch_size="2").plan(HOST)
    assert copied(plan) == ["site.jsonl"]
    assert tomllib.loads(plan.make_job("/r", 0).config)["task"]["model"] == "owner/model"
    assert plan.make_job("/r", 0).command[-2:] == ["--batch-size", "2"]


@pytest.mark.parametrize(
    ("flags", "script", "num_gpus", "num_ranks"),
    [
        ((), (), 4, 4),
        ((), (), 0, 1),
        (("up.ranks=2",), (), 0, 2),
        (("worker.device=cuda:1",), (), 4, 1),
        ((), ("x",), 4, 1),
    ],
)
def test_the_built_in_worker_uses_all_gpus(folder, flags, script, num_gpus, num_ranks):
    job = make_planner(folder, "task.data=owner/data", *flags, script=script).plan(HOST).make_job("/r", num_gpus)
    assert (job.num_ranks, "--parallel" in job.command) == (num_ranks, num_ranks > 1)


@pytest.mark.parametrize(
    ("script", "files"),
    [
        (["python", "train.py", "out"], ["train.py"]),
        (["python", "-m", "lab.go"], ["lab/sub/go.py"]),
        (["python", "train.py", "-m", "lab"], ["train.py"]),
        (["python", "-m", "train", "-m", "other"], ["train.py"]),
        (["trainer", "-m", "./out"], []),
    ],
)
def test_only_the_script_itself_is_copied(folder, script, files):
    touch("train.py", "other.py", "out/model.bin", "lab/sub/go.py", "lab/notes.txt")
    assert copied(make_planner(folder, script=script).plan(HOST)) == files


def test_a_custom_task_brings_its_module(folder):
    touch("mine.py", "other.py")
    assert copied(make_planner(folder, "run.task=mine:make").plan(HOST)) == ["mine.py"]


@pytest.mark.parametrize(("settings", "extras"), [((), "train"), (("task.model=owner/bert",), "train,hf")])
def test_a_custom_task_with_a_model_gets_transformers(folder, settings, extras):
    touch("mine.py")
    assert make_planner(folder, "run.task=mine:make", *settings).plan(HOST).installation.extras == extras


def test_a_custom_task_keeps_an_older_transformers(folder, monkeypatch):
    touch("mine.py")
    monkeypatch.setattr("isles.workers.trainer.tasks.hf_versions.version", lambda _: "0.1")
    assert make_planner(folder, "run.task=mine:make", "task.model=owner/bert").plan(HOST).installation.extras == "train"


def test_the_torch_in_a_folder_of_wheels_is_required(folder):
    touch("wheels/torch-2.9.0+cu118-cp311-cp311-linux_x86_64.whl")
    plan = make_planner(folder, "up.torch_source=wheels", script=["x"]).plan(HOST)
    assert (plan.installation.requirements, len(copied(plan))) == (["torch==2.9.0+cu118"], 1)


def test_an_installation_follows_included_files_and_local_packages(folder):
    touch("lab/setup.py")
    Path("all.txt").write_text("-r base.txt\n./lab\nisles[websocket]")
    found = []
    for name, text in (("base.txt", "six"), ("base.txt", "idna"), ("lab/setup.py", "edited"), ("other.py", "")):
        Path(name).write_text(text)
        found.append(make_planner(folder, "up.requirements=all.txt", script=["x"]).plan(HOST).installation)
    assert found[0] != found[1] != found[2] == found[3]
    assert found[0].extras == "train,websocket"


def test_a_token_is_sent_only_on_request_and_only_in_the_job(folder, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_abc")
    assert "HF_TOKEN" not in make_planner(folder, script=["x"]).plan(HOST).make_job("/r", 0).variables
    plan = make_planner(folder, "up.forward_env=HF_TOKEN", script=["x"]).plan(HOST)
    assert plan.make_job("/r", 0).variables["HF_TOKEN"] == "hf_abc"
    assert "hf_abc" not in plan.signature + repr(plan.installation) + repr(plan.make_job("/r", 0))


def test_a_host_that_was_dropped_between_two_starts_loses_its_key(folder):
    planner = make_planner(folder, "up.hosts=", "up.workers=1")
    touch(folder.path / "hosts/us-gpu1.json")
    RemoteWorkers(planner, Logins(), ProgressView(folder.path, Budget(tokens=1), {}, {}, 0.0), logger := ListLogger())
    assert (logger.events(), (folder.keys / "us-gpu1.key").exists()) == (["host.removed"], False)


def test_progress_and_errors_of_hosts_are_shown_as_plain_text():
    children = {"a": Child("a", "worker", host="preparing"), "b": Child("b", "worker", host="unusable")}
    hosts = {"a": HostView("copying 2 GB: 40 %"), "b": HostView(error="[/red] is full. Free it.", retry_at=30.0)}
    view, console = (
        ProgressView(Path("run"), Budget(tokens=1), children, {}, 0.0, hosts=hosts),
        Console(file=io.StringIO()),
    )
    console.print(render(view, 0.0))
    for text in ("setting up", "unusable, retry in 30 s", "a  copying 2 GB: 40 %", "b: [/red] is full. Free it."):
        assert text in console.file.getvalue()
    display = LineDisplay(console := Console(file=io.StringIO()))
    for now in (0.0, 1.0):
        display.update(view, now)
    lines = [line.split(maxsplit=1)[1] for line in console.file.getvalue().splitlines()]
    assert lines == ["a: copying 2 GB: 40 %", "warning: b: [/red] is full. Free it.", "starting"]


def test_an_adapter_is_copied_with_the_base_model_that_it_names(folder):
    files = ["adapter/adapter_config.json", "adapter/adapter_model.safetensors", "base/config.json"]
    touch(*files, "adapter/optimizer.pt", "chats.jsonl")
    Path(files[0]).write_text('{"peft_type": "LORA", "base_model_name_or_path": "base"}')
    planner = make_planner(folder, "task.model=adapter", "task.data=chats.jsonl")
    assert copied(planner.plan(HOST)) == [*files, "chats.jsonl"]
    assert tomllib.loads(planner.config.to_toml(planner.unset))["task"]["base_model"] == str(Path("base").absolute())


@pytest.mark.parametrize("own", ["own.jsonl", ""])
def test_a_host_gets_its_own_validation_data_instead_of_the_operators(folder, own):
    touch("us.jsonl", "checks.jsonl", "site.jsonl", "own.jsonl")
    task = ("task.private_data=true", "task.data=us.jsonl", "task.eval_data=checks.jsonl")
    planner = make_planner(
        folder, *task, data=str(Path("site.jsonl").absolute()), eval_data=own and str(Path(own).absolute())
    )
    assert copied(planner.plan(HOST)) == sorted(filter(None, ["site.jsonl", own]))
    settings = tomllib.loads(planner._settings(HOST, "/root", ["task", "worker"]))["task"]
    command = planner._command(HOST, "/root", 1)
    used = command[command.index("--eval-data") + 1] if "--eval-data" in command else settings["eval_data"]
    assert used == (own and f"/root/{remote_name(str(Path(own).absolute()))}")


@pytest.mark.parametrize(("allowed", "is_confined"), [([], True), (["/"], False), (["/home"], False), (None, False)])
def test_only_a_trial_that_cannot_write_elsewhere_shares_the_files_of_a_run(folder, monkeypatch, allowed, is_confined):
    monkeypatch.setattr(trial, "HostLink", lambda _host, plan, *_: plan)
    monkeypatch.setattr(trial, "LogSink", Mock())
    one = Mock(_sandbox=None if allowed is None else Mock(allowed=allowed), _state=Mock(address="127.0.0.1:7700"))
    assert trial._Trial._connect(one, make_planner(folder), HOST, Mock()).is_confined == is_confined


@pytest.mark.parametrize(
    ("own", "is_private"),
    [
        ({}, False),
        ({"data": "here.txt", "eval_data": ""}, False),
        ({"data": "/only/on/host"}, True),
        ({"data": "here.txt", "eval_data": "/only/on/host"}, True),
    ],
)
def test_a_hosts_own_data_is_private_unless_it_is_copied_from_here(folder, own, is_private):
    touch("here.txt")
    assert make_planner(folder, **own).plan(HOST).make_job("/root", 0).has_own_data == is_private
