# One worker on a spot GPU, which SkyPilot replaces after a preemption. From the isles checkout, once per worker:
#
#   INVITE="$(cat eu.invite)" sky jobs launch deploy/skypilot.yaml --secret INVITE
name: isles-worker

resources:
  accelerators: L4:1
  use_spot: true
  job_recovery:
    max_restarts_on_errors: 3

workdir: .

secrets:
  INVITE: null # required

setup: |
  set -e
  pip install uv
  uv venv --allow-existing --python 3.12 ~/isles-env
  uv pip install --python ~/isles-env/bin/python --constraint constraints.txt '.[hf,relay]'

run: |
  set -e
  source ~/isles-env/bin/activate
  (umask 077 && printenv INVITE > ~/worker.invite)
  unset INVITE
  torchrun --standalone --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE" --no-python \
    isles worker --invite ~/worker.invite --device cuda --parallel fsdp --checkpoint-dir ~/checkpoints
