# Overlay: learners on NVIDIA GPUs; needs the NVIDIA Container Toolkit:
#   docker compose -f compose/compose.yaml -f compose/compose.gpu.yaml up --build
services:
  learner:
    build:
      args:
        TORCH_INDEX: ${DILOCO_TORCH_INDEX:-https://download.pytorch.org/whl/cu130}
        COMPILER: g++
    environment:
      DILOCO_DEVICE: ${DILOCO_DEVICE:-cuda}
      TORCHINDUCTOR_CACHE_DIR: /compiled/inductor
      TRITON_CACHE_DIR: /compiled/triton
    # torch.compile loads the libraries that it builds, which /tmp does not allow.
    tmpfs: ["/compiled:exec,mode=1777"]
    shm_size: 8g  # for DataLoader workers and NCCL; only what is used takes memory
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              count: ${DILOCO_GPUS:-1}
              capabilities: [gpu]
