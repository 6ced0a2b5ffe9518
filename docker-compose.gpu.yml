# Train on NVIDIA GPUs, one per worker. Needs the NVIDIA Container Toolkit and an image with a CUDA build of torch.
#
#   docker compose -f docker-compose.yml -f docker-compose.gpu.yml up --build
#
# Compose gives all replicas of a service the same devices. So each container sees every GPU, and worker N uses GPU N.
x-gpus: &gpus
  resources:
    reservations:
      devices:
        - {driver: nvidia, count: all, capabilities: [gpu]}

x-gpu-worker: &gpu-worker
  deploy: *gpus
  environment: &device
    ISLES_WORKER__DEVICE: cuda # fail instead of falling back to the CPU

services:
  keys:
    environment: *device # so that --device in FLAGS replaces it
  worker-us: *gpu-worker
  worker-eu: *gpu-worker
  worker-asia: *gpu-worker
  worker-au: *gpu-worker
  worker: *gpu-worker # of docker-compose.region.yml
  evaluator:
    deploy: *gpus
