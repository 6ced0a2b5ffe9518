# Train on NVIDIA GPUs, one per worker. Needs the NVIDIA Container Toolkit and an image with a CUDA build of torch.
#
#   docker compose -f docker-compose.yml -f docker-compose.gpu.yml up --build
#
# Compose gives all replicas of a service the same devices. So each container sees every GPU, and worker N uses GPU N.
# A process takes its share of a GPU's memory at its start, so REPLICAS makes Compose replace all when a count changes.
x-gpus: &gpus
  resources:
    reservations:
      devices:
        - {driver: nvidia, count: all, capabilities: [gpu]}

x-gpu-worker: &gpu-worker
  deploy: *gpus
  environment:
    ISLES_WORKER__DEVICE: cuda # fail instead of falling back to the CPU
    REPLICAS: &replicas ${US:-1} ${EU:-1} ${ASIA:-0} ${AU:-0}

services:
  keys:
    environment: {ISLES_WORKER__DEVICE: cuda} # so that --device in FLAGS replaces it
  worker-us: *gpu-worker
  worker-eu: *gpu-worker
  worker-asia: *gpu-worker
  worker-au: *gpu-worker
  worker: # of docker-compose.region.yml
    deploy: *gpus
    environment: {ISLES_WORKER__DEVICE: cuda, REPLICAS: "${WORKERS:-1}"}
  plan: *gpu-worker
  evaluator:
    deploy: *gpus
    environment: {REPLICAS: *replicas}
