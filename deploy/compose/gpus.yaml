# One container with a worker for each NVIDIA GPU of this machine. It needs the NVIDIA Container Toolkit.
#   export LAKESHORE_PACKAGES=torch LAKESHORE_WORKER_MEMORY=200g
#   docker compose --file compose.yaml --file gpus.yaml up --build --detach
# The locks of --exclusive belong to the container's network, so do not run other workers on these GPUs.
services:
  worker:
    image: lakeshore-gpu
    build:
      args:
        SYSTEM_PACKAGES: g++ # for torch.compile
    command:
      - lakeshore
      - worker
      - start
      - --queue=${LAKESHORE_QUEUE:-gpu}
      - --url=http://server:8080
      - --token-file=/run/secrets/worker_token
      - --insecure
      - --root=/var/lib/lakeshore
      - --grace=300
      - --allow-pickled
      - --gpus=all
      - --exclusive
    volumes: ["worker:/var/lib/lakeshore"] # checkpoints and downloaded models outlive the container
    ulimits:
      memlock: {soft: -1, hard: -1} # for NCCL
    stop_grace_period: 330s # longer than --grace
    deploy:
      replicas: 1
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: all, capabilities: [gpu]}

volumes:
  worker:
