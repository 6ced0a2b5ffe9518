"""Several runs on machines that are set up once, under Compose and under `isles up`."""

import json
import re
import shutil

import pytest

from support.compose import LocalProject

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

TINY = "--task.layers 1 --task.width 8 --task.heads 1 --context 8 --batch-size 16 --sync.interval-steps 8"
OWN = "--data ./lines.txt --step-seconds 0.05"
LINES = "".join(f"line {number}\n" for number in range(1200))


@pytest.fixture
def projects(start, deploy, tmp_path):
    made = []
    for name in ("home", "region", "twin"):
        (tmp_path / name).mkdir()
        made.append(project := LocalProject(start, tmp_path / name, deploy.parent))
        (project.folder / "lines.txt").write_text(LINES)
        (project.folder / ".env").write_text(f"COMPOSE_FILE=docker-compose.region.yml\nFLAGS={OWN}\n")
    (made[0].folder / ".env").write_text("US=0\nEU=0\n")
    yield made
    for project in reversed(made):
        project.down()


def test_an_untouched_region_trains_each_run_that_its_owner_allows(projects):
    home, region, twin = projects

    def next_run(name, flags, service="broker"):
        home.down()
        return home.up(service, NEXT_RUN=name, FLAGS=f"{TINY} --data ./lines.txt --tokens 100M {flags}")

    def at_broker(*words):
        return home.run("broker", home.services()["broker"], [*words, "--broker=broker:7700"]).finish()

    def relays():
        links = (line["id"] for line in home.events("broker", "client.joined") if line["role"] == "relay")
        return {re.sub(r"\.\d+$", "", name) for name in links}

    assert next_run("", "") is None
    at_broker("invite", "--region=asia", "--with-relay", f"--output={region.folder}/asia.invite")
    shutil.copy(region.folder / "asia.invite", twin.folder)
    assert (region.up(), twin.up("relay")) == (None, None)
    home.running["broker"].expect("contribution.accepted")

    assert "missing" in next_run("wide", "--eval-data ./missing").output
    assert next_run("wide", "--task.width 16", "follower") is None  # while the region trains
    home.running["broker"].expect("round.committed")
    assert "run.duplicated" not in home.running["broker"].output
    home.running["broker"].until(lambda: len(relays()) == 2)
    assert [one.running["relay"].poll() for one in (region, twin)] == [None, None]
    twin.down()
    region.down()  # so it misses the end
    at_broker("finish")
    assert "finished -> training" in at_broker("change", "--tokens=100M")
    at_broker("finish")
    assert "NEXT_RUN=" in home.wait().finish()

    assert next_run("private", "--private-data") is None
    assert region.up() is None
    home.running["broker"].expect("--follow-any-run")
    assert "contribution.accepted" not in home.running["broker"].output

    assert next_run("last", "--seed 2") is None
    home.running["broker"].expect("contribution.accepted")
    assert "child.abandoned" not in home.running["broker"].output
    assert {path.name for path in (home.volume("store") / "runs").iterdir()} == {"run-1", "wide", "private"}
    kept = home.folder / "results/runs/wide"
    assert "an operator ended the run" in json.loads((kept / "summary.json").read_text())["text"]
    assert (kept / "model.safetensors").exists()
    summary = json.loads((kept / "summary.json").read_text())
    assert (summary["name"], summary["settings"]["task.width"]) == ("wide", 16)
    assert summary["settings"]["task.data"] == "./lines.txt"


@pytest.mark.soak
def test_the_workers_at_home_create_the_next_run_and_need_no_opt_in(projects):
    home = projects[0]
    for name, flags in {"first": "", "second": "--private-data --task.width 16"}.items():
        assert home.up("worker-us", US="1", NEXT_RUN=name, FLAGS=f"{TINY} {OWN} --tokens 100M {flags}") is None
        home.running["broker"].expect("round.committed")
        home.down()
    assert (home.volume("store") / "runs/first/store/index.sqlite").exists()
    assert list(home.volume("checkpoints").glob("*/earlier-*/checkpoint.json"))


@pytest.mark.soak
def test_an_invited_worker_follows_isles_up_after_a_run_that_was_finished_early(start, tmp_path):
    (tmp_path / "lines.txt").write_text(LINES)
    flags = f"{TINY} {OWN} --tokens 100M --workers 1 --no-evaluator".split()

    def isles(*words, code=0):
        return " ".join(start("isles", *words).finish(code).split())

    def has_work(run, key=""):
        lines = log.read_text().splitlines() if (log := tmp_path / run / "logs/broker.jsonl").exists() else []
        return any("contribution.accepted" in line and key in line for line in lines)

    first = start("isles", "up", "first", *flags)
    first.until(lambda: has_work("first"))
    command = isles("invite", "first", "--region=asia").partition("next runs too: ")[2].partition(" revoke")[0]
    worker = start(*command.split(), *OWN.split())
    isles("invite", "first", "--region=gone", "--name=gone")
    isles("keys", "revoke", "gone", "--keys=first/keys")
    first.until(lambda: has_work("first", "asia"))
    assert "still running" in isles("up", "second", "--after=first", *flags, code=2)
    assert "These workers train on: asia-" in isles("stop", "first")
    assert "--after first" in isles("finish", "first")
    worker.expect("The run has finished")

    assert "needs --model" in isles("up", "second", "--after=first", "--lora-rank=8", code=2)
    assert not (tmp_path / "second").exists()
    (tmp_path / "first/workers/site").mkdir()
    (tmp_path / "first/workers/site/privacy.json").write_text("a count")
    second = start("isles", "up", "second", "--after=first", *flags, "--task.width=16")
    second.until(lambda: has_work("second", "asia"))
    assert "gone" not in isles("keys", "list", "--keys=second/keys")
    assert (tmp_path / "second/workers/site/privacy.json").read_text() == "a count"
    assert "an operator ended the run" in isles("finish", "second")
    second.finish()
    assert json.loads((tmp_path / "second/summary.json").read_text())["name"] == "second"
    assert re.search(r"first finished at .* width=8 second finished at .* width=16", isles("compare", "."))
    assert all((tmp_path / run / "model.safetensors").exists() for run in ("first", "second"))
    assert "an operator ended the run" in isles("up", "second", "--after=first", "--tokens=100M")
    isles("change", "second", "--tokens=100M")
    assert "The run is stopped at" in isles("status", "second", code=2)
