# A manager and three nodes. docs/operating/containers.md says how to add an application, and how to upgrade.
#   docker build -f launch/containers/Containerfile -t zkv .
#   docker compose -f launch/containers/compose.cluster.yaml up --wait
# Applications mount the volume `client`. Its file `secret` is their ZKV_SECRET_FILE, and its text is the password of
# Redis clients. An application that does not run as root needs `group_add: ["10001"]` to read it.
name: zkv-cluster

x-zkv: &zkv
  image: zkv
  read_only: true
  restart: unless-stopped
  stop_grace_period: 10s  # Docker's default; without it, podman 4 kills at once

x-variables: &variables
  ZKV_MANAGER: manager:5550
  ZKV_SECRET_FILE: /secret/cluster.secret

x-node: &node
  <<: *zkv
  environment:
    <<: *variables
    ZKV_NODE_DATA_DIR: /data/node
    ZKV_NODE_PORT_RANGE: 5560-5561
  depends_on:
    secret: {condition: service_completed_successfully}

services:
  # Runs its command, if it is given one. It then creates the cluster's secret if that is missing, and derives
  # the secret of the applications.
  secret:
    <<: *zkv
    restart: "no"
    entrypoint:
      - sh
      - -ec
      - |
        "$$@"
        test -e /secret/cluster.secret || zkv admin secret new /secret/cluster.secret
        umask 027
        zkv admin secret client - --secret /secret/cluster.secret > /client/partial
        mv /client/partial /client/secret
      - secret  # the script's name
    volumes: [secret:/secret, client:/client]
    healthcheck: {disable: true}

  node1:
    <<: *node
    command: zkv node --name node1
    volumes: [node1:/data, secret:/secret:ro]
  node2:
    <<: *node
    command: zkv node --name node2
    volumes: [node2:/data, secret:/secret:ro]
  node3:
    <<: *node
    command: zkv node --name node3
    volumes: [node3:/data, secret:/secret:ro]

  manager:
    <<: *zkv
    command: zkv manager --bind tcp://0.0.0.0:5550 --state-dir /data/manager --nodes 3 --replicas 3 --joint-shards auto
    environment:
      <<: *variables
      ZKV_MANAGER_AMEND: "true"  # applies the options that you change above, but does not undo `zkv admin set`
    volumes: [manager:/data, secret:/secret:ro]
    # This makes Compose stop the manager first. Otherwise the stopping nodes would hand all shards to the last one.
    depends_on: [node1, node2, node3]

  # For Redis clients, at redis://gateway:6379. Their password crosses the network in clear text, so this service runs
  # only with COMPOSE_PROFILES=clear-text-gateway. For TLS, replace --insecure by --tls-cert and --tls-key.
  gateway:
    <<: *zkv
    profiles: [clear-text-gateway]
    command: zkv gateway --manager manager:5550,node1:5560,node2:5560,node3:5560 --bind 0.0.0.0:6379 --insecure
    ports: ["127.0.0.1:6379:6379"]
    depends_on: [manager]

volumes:
  secret:
  client:
  manager:
  node1:
  node2:
  node3:
