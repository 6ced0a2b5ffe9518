#!/bin/bash
# One learner with a rank on every GPU of the job. Further arguments go to `isles worker`.
#
#   sbatch deploy/learner.sbatch --invite eu.invite
#
# Submit it from a folder that all nodes share, with `isles` on PATH. Keep tasks and GPUs per node equal.
#SBATCH --job-name=isles
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=8
#SBATCH --mem=0
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append
set -u

hopeless='2 3 4 6 10' # exit codes after which a restart cannot help; `make docs` copies them from ops/exit_codes.py
folder=checkpoints/slurm-$SLURM_JOB_ID # a requeued job keeps its ID
mkdir -p "$folder" || exit
MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_ADDR MASTER_PORT=${MASTER_PORT:-$((20000 + SLURM_JOB_ID % 10000))}
export WORLD_SIZE=$SLURM_NTASKS LOCAL_WORLD_SIZE=$SLURM_NTASKS_PER_NODE
export PYTHONHASHSEED=${PYTHONHASHSEED:-0} # so that a custom task orders its sets alike on all workers
export ISLES_WORKER__BROKER_TIMEOUT_SECONDS=${ISLES_WORKER__BROKER_TIMEOUT_SECONDS:-1800}

# A worker exits with 0 both when the run is finished and after SIGTERM, which a preemption may send to the ranks
# alone. And srun reports only its own kill of the ranks that wait in NCCL for a failed one. So each rank runs in a
# shell that records the signal and the exit code.
export SIGNALLED=$folder/signalled EXITED=$folder/exited
rank='
  stop() { touch "$SIGNALLED"; kill $! 2>/dev/null; }
  trap stop TERM
  RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID "$@" &
  while kill -0 $! 2>/dev/null; do wait $!; done
  wait $!
  code=$?
  touch "$EXITED-$code"
  exit "$code"'

reason=exit
trap 'reason=time; scancel --signal=TERM "$SLURM_JOB_ID"' USR1 # reaches the ranks, not this script
trap 'reason=slurm' TERM # cancelled, or preempted and requeued by SLURM

while :; do
  rm -f "$SIGNALLED" "$EXITED"-*
  # srun starts the ranks itself, because torchrun would hide their exit codes.
  srun --kill-on-bad-exit --cpus-per-task="$SLURM_CPUS_PER_TASK" bash -c "$rank" rank \
    isles worker --device cuda --parallel fsdp --checkpoint-dir "$folder" "$@" &
  step=$!
  while kill -0 "$step" 2>/dev/null; do wait "$step"; done # a trap interrupts `wait`
  wait "$step"
  code=$?
  for file in "$EXITED"-*; do # these codes are causes, never the result of another rank's exit
    [[ " $hopeless 11 12 " == *" ${file##*-} "* ]] && code=${file##*-}
  done
  [[ $reason:$code == exit:11 ]] || break # the ranks saved a leaner memory plan, and start again in this job
done
[[ $reason:$code == exit:0 && -e $SIGNALLED ]] && reason=signal

case $reason:$code in
  time:*) rm -f "$folder/failures" ;;
  slurm:*) exit 143 ;;
  signal:*) # the job may also have been cancelled, with the script's own signal still on its way
    scontrol show job "$SLURM_JOB_ID" | grep -q '^ *JobState=RUNNING' || exit 143
    rm -f "$folder/failures"
    ;;
  *:0 | *:12) exit "$code" ;; # finished, or too long without a broker to keep the GPUs
  *)
    [[ " $hopeless " != *" $code "* ]] || exit "$code"
    echo "$code" >>"$folder/failures"
    (($(wc -l <"$folder/failures") < 5)) || exit "$code"
    ;;
esac
scontrol requeue "$SLURM_JOB_ID"
