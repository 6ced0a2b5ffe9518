"""`isles supervise --hold`, as in a container, with a real broker."""

import json

import pytest

from support.compose import LocalProject
from support.ports import HOST, free_ports

pytestmark = pytest.mark.long

TINY = "--task.corpus corpus --task.layers 1 --task.width 8 --task.heads 1 --context 8 --batch-size 16"


class Held:
    def __init__(self, start, folder):
        self.start, self.folder, self.port = start, folder, free_ports(3)[0]
        self.address = f"--broker={HOST}:{self.port}"

    def broker(self):
        broker = self.start("isles", "broker", "--store=store", f"--port={self.port}")
        broker.expect("broker.started")
        return broker

    def held(self, *words):
        return self.start("isles", "supervise", "--hold", *words, self.address, SUPERVISOR_IN_CONTAINER="1")

    def failing(self, error, code, text="The Hub does not answer."):
        """Hold a stand-in for a worker with shared data that always fails with this error."""
        line = json.dumps({"event": "process.failed", "error": error, "text": text})
        (program := self.folder / "isles").write_text(
            f"#!/bin/sh\necho $SUPERVISOR_MARK SHARED\necho '{line}'; exit {code}\n"
        )
        program.chmod(0o755)
        return self.held(program, "worker")


@pytest.fixture
def run(start, tmp_path):
    return Held(start, tmp_path)


@pytest.mark.parametrize(("error", "code"), [("UnreachableError", 5), ("OfflineError", 2)])
def test_an_outage_is_outlasted_and_named(run, error, code):
    run.broker()
    worker = run.failing(error, code)
    worker.until(lambda: worker.output.count("child.died") > 3)
    assert "child.abandoned" not in worker.output
    run.start("isles", "wait", run.address, "--output=out").expect("cannot start yet: The Hub does not answer.")


def test_a_container_without_its_gpu_exits_and_the_status_names_the_cause(run):
    run.broker()
    worker = run.failing("GpuUnavailableError", 13, "No GPU.")
    worker.finish(13)
    assert "child.abandoned" not in worker.output
    run.start("isles", "wait", run.address, "--output=out").expect("cannot start yet: No GPU.")


def test_a_hang_is_given_up(run):
    run.broker()
    run.failing("HangError", 5).expect("failed 3 times with the same error")


def test_a_refused_worker_is_tried_again_when_the_broker_has_restarted(run):
    broker = run.broker()
    worker = run.failing("RefusedError", 3)
    broker.expect("child.abandoned")
    assert worker.output.count("process.failed") == 1
    broker.close()
    run.broker().expect("child.abandoned")
    assert worker.output.count("process.failed") == 2


def test_workers_rest_without_an_outer_and_after_the_end_until_the_run_needs_them(start, deploy, tmp_path):
    project = LocalProject(start, tmp_path, deploy.parent)
    (project.folder / "corpus").mkdir()
    (project.folder / "corpus/lines.txt").write_text("".join(f"line {number}\n" for number in range(1200)))
    (project.folder / ".env").write_text(f'FLAGS="{TINY} --sync.interval-steps 8"\nEU=0\nTOKENS=4k\n')
    override = project.folder / "docker-compose.override.yml"
    override.write_text("services: {outer: {environment: {ISLES_OUTER__RUN: another}}}")
    assert project.up("worker-us", "follower") is None
    worker = project.running["worker-us"]
    assert "outer cannot run (exit code 3)" in " ".join(project.wait().finish(1).split())
    worker.expect("stopped until an outer runs again")

    override.unlink()
    project.running["outer"].close()
    assert project.up("outer") is None
    worker.expect("The run has finished")
    assert "(outer 1)" in project.wait().finish()

    worker.close()  # as in a reboot
    assert project.up("worker-us") is None
    worker = project.running["worker-us"]
    worker.expect("The run has finished")
    assert "process.started" not in worker.output
    change = ["change", "--broker=tcp://broker:7700", "--tokens=8k"]
    project.run("follower", project.services()["follower"], change).finish()
    worker.expect("learner.joined")
    project.down()
