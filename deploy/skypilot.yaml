# One worker on a spot GPU, which SkyPilot replaces after a preemption. From the isles checkout, once per worker:
#
#   INVITE="$(cat eu.invite)" sky jobs launch deploy/skypilot.yaml --secret INVITE
name: isles-worker

resources:
  accelerators: L4:1 # torch needs NVIDIA driver 580 or newer; if the cloud's default image is older, add `image_id`
  use_spot: true
  job_recovery:
    max_restarts_on_errors: 3

workdir: .

envs:
  ISLES_WORKER__BROKER_TIMEOUT_SECONDS: "1800" # then the worker exits with 12, so that the machine is not billed for ever

secrets:
  INVITE: null # required

setup: |
  set -e
  pip install uv
  uv venv --allow-existing --python 3.15 ~/isles-env
  ~/isles-env/bin/python scripts/check_platform.py gpus
  uv pip install --python ~/isles-env/bin/python --constraint constraints.txt '.[bitsandbytes,hf,relay]'

run: |
  set -e
  source ~/isles-env/bin/activate
  (umask 077 && printenv INVITE > ~/worker.invite)
  unset INVITE
  # Ranks that ran out of memory exit, and need a restart on this machine to use the leaner plan that they saved.
  export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
  # After SIGTERM, torchrun allows 30 s by default to submit and save. A preemption allows less, whatever is set here:
  # Google shuts the machine down within 30 s, and the notices of AWS and Azure send no signal. Unsent steps may be lost.
  export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=115
  export PYTHONHASHSEED=${PYTHONHASHSEED:-0} # so that a custom task orders its sets alike on all workers
  # torchrun would also restart ranks that exit with 12, so their shell records that code and hides it.
  rank='trap : TERM; "$@"; code=$?; ((code == 12)) || exit $code; touch ~/broker-lost'
  rm -f ~/broker-lost
  torchrun --standalone --max-restarts 8 --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE" --no-python \
    bash -c "$rank" rank \
    isles worker --invite ~/worker.invite --device cuda --parallel fsdp --checkpoint-dir ~/checkpoints
  [[ ! -e ~/broker-lost ]] || exit 12
