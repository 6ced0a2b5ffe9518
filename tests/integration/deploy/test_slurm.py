"""The SLURM script, with shell stand-ins for srun, scontrol and scancel."""

import json
import os
import signal

import pytest

from support.ports import free_address

STAND_INS = {
    "srun": """
        while [[ $1 == --* ]]; do shift; done
        for rank in 0 1; do SLURM_PROCID=$rank SLURM_LOCALID=0 "$@" & pids+=($!); done
        echo "${pids[@]}" > tasks
        for pid in "${pids[@]}"; do wait "$pid" || code=$?; done
        exit "${code:-0}"
    """,
    "scontrol": """
        case $* in
          "show hostnames "*) echo 127.0.0.1; echo 127.0.0.2 ;;
          "show job 42") echo "JobId=42 JobName=isles"; echo "   JobState=$(cat state) Reason=None" ;;
          *) echo "scontrol $*" ;;
        esac
    """,
    "scancel": '[[ $* == "--signal=TERM 42" ]] && kill -TERM $(<tasks)',
}
KILLING_SRUN = """
    while [[ $1 == --* ]]; do shift; done
    set -m
    SLURM_PROCID=1 SLURM_LOCALID=1 "$@" &
    SLURM_PROCID=0 SLURM_LOCALID=0 "$@" || { kill -KILL -- -$!; touch killed; exit 137; }
    wait $!
"""
"""Kills a rank that waits in NCCL for a failed one. A signal outranks every exit code."""
JOB = {"JOB_ID": "42", "JOB_NODELIST": "node[1-2]", "NTASKS": "2", "NTASKS_PER_NODE": "1", "CPUS_PER_TASK": "1"}
REQUEUE = "scontrol requeue 42"


@pytest.fixture
def sbatch(start, deploy, tmp_path):
    def submit(*arguments, **programs):
        (tmp_path / "bin").mkdir(exist_ok=True)
        for name, text in (STAND_INS | programs).items():
            (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{text}\n")
            (tmp_path / "bin" / name).chmod(0o755)
        variables = {f"SLURM_{name}": value for name, value in JOB.items()}
        port = str(free_address().control_port)
        return start("bash", deploy / "learner.sbatch", *arguments, MASTER_PORT=port, **variables)

    return submit


@pytest.mark.parametrize("code", [0, 2, 3, 4, 10, 12])
def test_job_is_not_requeued_after_a_final_exit_code(sbatch, code):
    output = sbatch("--data", "my $data", isles=f'echo "$RANK/$WORLD_SIZE ${{@: -1}}"; exit {code}').finish(code)
    assert sorted(output.splitlines()) == ["0/2 my $data", "1/2 my $data"]


def test_a_failing_job_is_requeued_four_times(sbatch):
    for _ in range(4):
        assert REQUEUE in sbatch(isles="exit 5").finish()
    assert REQUEUE not in sbatch(isles="exit 5").finish(5)


def test_a_requested_restart_stays_in_the_job_and_is_no_failure(sbatch, tmp_path):
    output = sbatch(isles='echo >> "starts-$RANK"; (($(wc -l < "starts-$RANK") > 6)) || exit 11').finish()
    assert REQUEUE not in output
    assert (tmp_path / "starts-0").read_text() == 7 * "\n"


@pytest.mark.parametrize(("code", "starts", "result"), [(11, 2, 0), (10, 1, 10), (12, 1, 12)])
def test_the_exit_code_of_one_rank_counts_although_srun_kills_the_other(sbatch, tmp_path, code, starts, result):
    worker = f"echo >> starts-$RANK; [[ -e killed ]] && exit 0; ((RANK)) && exec tail -f /dev/null; exit {code}"
    assert REQUEUE not in sbatch(isles=worker, srun=KILLING_SRUN).finish(result)
    assert (tmp_path / "starts-0").read_text() == starts * "\n"


def test_a_cancelled_job_is_not_requeued(sbatch):
    job = sbatch(isles='echo "rank $RANK"; exec tail -f /dev/null')
    job.until(lambda: job.output.count("rank") == 2)
    os.killpg(job.pid, signal.SIGTERM)
    assert REQUEUE not in job.finish(143)


@pytest.mark.parametrize(("state", "code"), [("RUNNING", 0), ("COMPLETING", 143)])
def test_ranks_that_a_signal_stopped_are_requeued_unless_the_job_was_cancelled(sbatch, tmp_path, state, code):
    """SLURM before 24.05 signals only the ranks of a preempted job, and they exit with 0."""
    (tmp_path / "state").write_text(state)
    job = sbatch(isles="trap 'echo drained; exit 0' TERM; echo \"rank $RANK\"; while :; do sleep 0.05; done")
    job.until(lambda: job.output.count("rank") == 2 and (tmp_path / "tasks").exists())
    for task in job.until((tmp_path / "tasks").read_text).split():
        os.kill(int(task), signal.SIGTERM)
    output = job.finish(code)
    assert (output.count("drained"), REQUEUE in output) == (2, state == "RUNNING")
    assert REQUEUE not in sbatch(isles="exit 0").finish(), "the requeued job finishes the run"


def test_training_without_a_broker_is_limited(sbatch):
    assert sbatch(isles='echo "$ISLES_WORKER__BROKER_TIMEOUT_SECONDS"').finish().split() == ["1800", "1800"]


@pytest.mark.long
def test_two_ranks_stop_before_the_time_limit_and_resume_as_the_same_learner(sbatch, start):
    address = free_address()
    start("isles", "keys", "new", "outer", "--role=outer").finish()
    start("isles", "invite", "--region=eu", "--name=eu", f"--broker={address}").finish()
    start("isles", "broker", "--keys=keys", f"--port={address.control_port}")
    start("isles", "outer", "--key=keys/outer.key", f"--broker={address}")
    flags = "--invite=eu.invite --device=cpu --tokens=1B --task.layers=1 --task.width=32 --log-every-seconds=1e-6"
    steps = 0
    for _ in range(2):
        job = sbatch(*flags.split(), "--checkpoint-seconds=1000")
        job.expect_more("learner.progressed", 5)
        job.send_signal(signal.SIGUSR1)
        lines = job.finish().splitlines()
        assert lines[-1] == REQUEUE
        events = [json.loads(line) for line in lines if '"learner.progressed"' in line or '"learner.drained"' in line]
        assert (events[0]["learner"], events[0]["steps"]) == ("eu-1", steps + 1)
        assert events[-1]["event"] == "learner.drained"
        steps = events[-1]["steps"]
