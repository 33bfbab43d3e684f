# One node. The first start creates a secret, and puts that of the applications into the volume `zkv-client`.
#   docker build -f launch/containers/Containerfile -t zkv .
#   docker compose -f launch/containers/compose.yaml up --wait
#   export ZKV_SECRET=$(docker compose -f launch/containers/compose.yaml exec -T zkv cat /client/secret)
name: zkv

services:
  zkv:
    image: zkv
    # This also serves Redis clients, whose password crosses the network in clear text.
    # command: --secure --insecure
    ports:
      # For zkv's own clients, the ports must have the same numbers on both sides.
      - 127.0.0.1:5550-5552:5550-5552  # the manager
      - 127.0.0.1:5560-5561:5560-5561  # the node
      - 127.0.0.1:6379:6379  # Redis clients
    volumes: [zkv-data:/data, zkv-client:/client]
    stop_grace_period: 10s  # Docker's default; without it, podman 4 kills at once

volumes:
  zkv-data:
  zkv-client:
