# One node for development, without a secret. Other containers reach it at zkv:5550 and redis://zkv:6379.
#   docker build -f launch/containers/Containerfile -t zkv .
#   docker compose -f launch/containers/compose.yaml up --wait
name: zkv

services:
  zkv:
    image: zkv
    environment:
      ZKV_INSECURE: "1"
    ports:
      # For zkv's own clients, the ports must have the same numbers on both sides.
      - 127.0.0.1:5550-5552:5550-5552  # the manager
      - 127.0.0.1:5560-5561:5560-5561  # the node
      - 127.0.0.1:6379:6379  # Redis clients
    volumes: [zkv-data:/data]
    stop_grace_period: 10s  # Docker's default; without it, podman 4 kills at once

volumes:
  zkv-data:
