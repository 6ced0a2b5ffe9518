"""The Compose services as local processes, with their real commands and variables. No container is started."""

import json
import re
import shlex

import pytest

from isles.ops.admin.reconfigure import read_record
from support.compose import LocalProject
from support.releases import check_out

pytestmark = pytest.mark.long

RELEASE = "c59699b6"
TINY = "--task.corpus corpus --task.layers 1 --task.width 8 --task.heads 1 --context 8 --batch-size 16"


@pytest.fixture
def project(start, deploy, tmp_path):
    project = LocalProject(start, tmp_path, deploy.parent)
    (project.folder / "corpus").mkdir()
    (project.folder / "corpus" / "lines.txt").write_text("".join(f"line {number}\n" for number in range(1200)))
    yield project
    project.down()


def started_with(project, container):
    project.running[container].expect("process.started")
    return project.events(container, "process.started")[0]["settings"]


def test_flags_reach_every_service_a_region_joins_live_and_the_run_is_extended(project, start_together):
    start_together(2)
    flags = (
        f"{TINY} --seed 3 --lr-scheduler-type linear --sync.interval-steps 16 --step-seconds 0.03 --keep-history "
        "--require-learners 2 --save-best --set worker.asia.threads=1"
    )
    (project.folder / ".env").write_text(f'FLAGS="{flags}"\nEU=0\nEPOCHS=1\nWEIGHT_DECAY=0.5\n')
    assert project.up() is None
    [ignored] = project.events("keys", "settings.ignored")
    assert ignored["text"] == "WEIGHT_DECAY in .env has no effect. Give --weight-decay in FLAGS."
    assert started_with(project, "broker")["versions_kept"] == 100_000
    assert started_with(project, "outer")["require_learners"] == 2  # so the run waits for the third region
    assert started_with(project, "evaluator")["save_best"]
    project.running["worker-us"].expect("learner.joined")

    assert project.up(ASIA="1") is None
    for worker in ("worker-us", "worker-asia"):
        project.running[worker].expect("child.held")
    assert [line["region"] for line in project.events("relay-asia", "client.joined")][:1] == ["asia"]
    output = project.wait(ASIA="1").finish()
    assert len({line["learner"] for line in project.events("broker", "contribution.accepted")}) == 2
    summary = json.loads((project.folder / "results/summary.json").read_text())
    assert (summary["status"], summary["warnings"]) == ("finished", [])
    assert summary["val_loss_last"] < summary["val_loss_first"]
    assert summary["validation_digest"]
    assert " results/model.safetensors\n" in output
    assert (project.folder / "results/models/best/validation.json").exists()
    hint = shlex.split(re.search(r"docker compose exec follower isles (sample .*)", output)[1])
    assert (
        project.run("follower", project.services()["follower"], [*hint, "--num-tokens=3"]).finish().startswith("def ")
    )
    project.running["progress"].expect("start over")  # the end of the summary
    shown = project.running["progress"].output
    for text in ("broker: started", "/?token=", "worker-asia-1 joined", "\nFinished after"):
        assert text in shown
    assert not re.search(r"^\{", shown, re.MULTILINE)
    for name in project.running.keys() - {"progress"}:
        process = project.running[name]
        lines = process.output.partition("\nFinished after")[0].splitlines()
        assert not [line for line in map(json.loads, lines) if line["event"] == "messages.dropped"], name
    project.down()
    first = read_record(project.volume("store"))
    assert (first.seed, first.task_settings["lr_scheduler_type"], first.sync.interval_steps) == (3, "linear", 16)
    assert first.task_settings["weight_decay"] == 0.1

    refused = project.up(EPOCHS="2", FLAGS=f"{flags} --seed 4")
    assert "seed is 3 in this run and 4 here" in refused.output
    assert (list(project.running), read_record(project.volume("store"))) == (["keys", "progress", "prepare"], first)

    assert project.up("worker-us", EPOCHS="2", FLAGS=f"{flags} --lr 0.001 --require-learners 0") is None
    project.running["worker-us"].expect("child.held")
    assert project.events("broker", "round.committed")
    project.down()
    second = read_record(project.volume("store"))
    assert (second.budget.tokens, second.learning_rate) == (2 * first.budget.tokens, 0.001)


def test_a_run_stops_early_and_its_results_follow_a_rollback_and_its_undo(project):
    def roll_back(to):
        project.down()
        service = project.services(COMPOSE_PROFILES="rollback")["rollback"]
        return project.run("rollback", service, ["--to", to]).finish()

    flags = (
        f"{TINY} --lr 0.01 --sync.interval-steps 8 --step-seconds 0.03 --early-stopping-patience 3 "
        "--set evaluator.every_seconds_min=0.5 --set evaluator.time_fraction_max=1 --set evaluator.quiet_seconds=1"
    )
    (project.folder / ".env").write_text(f'FLAGS="{flags}"\nEU=0\nTOKENS=2M\n')
    results, models = project.folder / "results", project.volume("results") / "models"
    assert project.up() is None
    project.running["evaluator"].until(lambda: len(project.events("evaluator", "loss.evaluated")) >= 3)
    change = ["change", "--broker=tcp://broker:7700", "--learning-rate=10"]
    project.run("follower", project.services()["follower"], change).finish()
    project.running["worker-us"].expect("child.held")
    output = project.wait().finish()
    assert "did not improve in 3 epochs" in " ".join(output.split())
    summary, model = (results / "summary.json").read_text(), (results / "model.safetensors").read_bytes()
    best = (models / "best/validation.json").read_text()
    assert (results / "models/best/validation.json").read_text() == best

    undo = re.search(r"docker compose -p \S+ run --rm rollback --to (\d+)", roll_back("0"))[1]
    saved = (results / "model.safetensors", results / "summary.json", results / "models/best", models / "best")
    assert not [path for path in saved if path.exists()]
    roll_back(undo)
    assert ((results / "summary.json").read_text(), (models / "best/validation.json").read_text()) == (summary, best)

    # Not to `best`: this model may recover after the stop is decided, and then its last round is the best.
    project.run("broker", project.services()["broker"], ["rollback", "/data", "--to=0"]).finish()
    assert project.up("follower") is None  # which finds out by itself
    project.running["follower"].until(lambda: not (results / "model.safetensors").exists())
    assert [path.read_bytes() for path in results.glob("undone-*-model.safetensors")] == [model]


def test_a_bad_flag_stops_the_start_before_any_service(project):
    failed = project.up(FLAGS="--sed 3")
    assert (failed.returncode, list(project.running)) == (2, ["keys"])
    assert "--seed" in json.loads(failed.output)["text"]


def test_bad_data_fails_the_waiting_command_with_its_cause(project):
    (project.folder / "bad.jsonl").write_text('{"text": "cut off')
    assert project.up("worker-us", "follower", DATA="./bad.jsonl") is None
    assert "bad.jsonl" in project.wait().finish(1).rpartition("isles: no worker is left")[2]
    assert project.running["worker-us"].poll() is None  # since Docker would restart it


def test_the_volumes_of_a_release_resume(project, deploy, tmp_path):
    environment = check_out(RELEASE, tmp_path / "release")
    project.use(tmp_path / "release" / "isles", environment["PYTHONPATH"])
    (project.folder / ".env").write_text("DATA=./corpus\nCONTEXT=8\nTOKENS=1500\nINTERVAL_STEPS=8\nSEED=3\n")
    override = project.folder / "docker-compose.override.yml"
    text = "services: {worker-us: {environment: {ISLES_TASK__WIDTH: '8', ISLES_WORKER__STEP_SECONDS: '%s'}}}"
    override.write_text(text % 0.3)
    assert project.up("worker-us") is None
    assert project.events("broker", "process.started")[0]["version"] == "0.5.0"
    project.running["broker"].expect("round.committed")
    [joined] = project.events("worker-us", "learner.joined")
    project.down()
    stored = read_record(project.volume("store"))

    project.use(deploy.parent)
    override.write_text(text % 0)
    assert project.up("worker-us") is None
    project.running["worker-us"].expect("child.held")
    assert project.events("worker-us", "learner.joined")[0]["learner"] == joined["learner"]
    assert project.events("keys", "settings.ignored")[0]["keys"] == ["SEED"]
    project.running["broker"].expect("model.final")
    project.down()
    assert read_record(project.volume("store")) == stored
