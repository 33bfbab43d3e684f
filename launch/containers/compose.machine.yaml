# One of three machines, with a node, a manager and a member of etcd. The node of the first machine continues with the
# data of compose.yaml. docs/operating/growing.md has the steps, and the variables for the file .env.
name: zkv

x-service: &service
  user: 10001:10001
  network_mode: host  # the processes listen on the addresses that they advertise
  read_only: true
  restart: unless-stopped
  stop_grace_period: 10s  # Docker's default; without it, podman 4 kills at once
  volumes: [zkv-data:/data]

x-certificate: &certificate
  ETCDCTL_CACERT: /data/etcd.crt
  ETCDCTL_CERT: /data/etcd.crt
  ETCDCTL_KEY: /data/etcd.key

services:
  node:
    <<: *service
    image: zkv
    command: zkv node --name ${NAME:?} --host ${ADDRESS:?} --bind tcp://${ADDRESS}:5560 --direct-port 5561
    environment:
      ZKV_MANAGER: ${ADDRESS1:?}:5550,${ADDRESS2:?}:5550,${ADDRESS3:?}:5550
      ZKV_SECRET_FILE: /data/run.secret
      ZKV_NODE_DATA_DIR: /data/run/data/${NAME}  # where `zkv start` keeps it

  manager:
    <<: *service
    image: zkv
    command: zkv manager --bind tcp://0.0.0.0:5550 --heartbeat-port 5551 --map-port 5552
    environment:
      <<: *certificate
      ZKV_SECRET_FILE: /data/run.secret
      ZKV_MANAGER_ADVERTISE: tcp://${ADDRESS}:5550
      ZKV_MANAGER_STATE: etcds://${ADDRESS1}:2379,${ADDRESS2}:2379,${ADDRESS3}:2379/zkv
      ZKV_MANAGER_AMEND: "true"  # applies the options that you add above, but does not undo `zkv admin set`

  etcd:
    <<: *service
    image: gcr.io/etcd-development/etcd:v3.5.21
    environment:  # for etcdctl
      <<: *certificate
      ETCDCTL_ENDPOINTS: https://${ADDRESS}:2379
    command:
      - etcd
      - --name=${ADDRESS}
      - --data-dir=/data/etcd
      - --auto-compaction-retention=1h
      - --listen-client-urls=https://${ADDRESS}:2379
      - --listen-peer-urls=https://${ADDRESS}:2380
      - --advertise-client-urls=https://${ADDRESS}:2379
      - --initial-advertise-peer-urls=https://${ADDRESS}:2380
      - --initial-cluster=${ADDRESS1}=https://${ADDRESS1}:2380,${ADDRESS2}=https://${ADDRESS2}:2380,${ADDRESS3}=https://${ADDRESS3}:2380
      - --initial-cluster-state=${ETCD_STATE:-new}
      - --client-cert-auth
      - --trusted-ca-file=/data/etcd.crt
      - --cert-file=/data/etcd.crt
      - --key-file=/data/etcd.key
      - --peer-client-cert-auth
      - --peer-trusted-ca-file=/data/etcd.crt
      - --peer-cert-file=/data/etcd.crt
      - --peer-key-file=/data/etcd.key

  # Prints an archive of the cluster's secret and of etcd's certificate, which it creates if that is missing. The
  # members and the managers share this certificate and trust no other, so only a holder of its key can use etcd.
  keys:
    <<: *service
    image: zkv
    profiles: [keys]
    restart: "no"
    command:
      - sh
      - -ec
      - |
        test -e run.secret || { echo "Error: this volume has no /data/run.secret: check VOLUME in .env" >&2; exit 2; }
        test -e etcd.crt || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 36500 \
          -subj /O=zkv-etcd -addext subjectAltName=IP:${ADDRESS1},IP:${ADDRESS2},IP:${ADDRESS3} \
          -keyout etcd.key -out etcd.crt
        tar -c run.secret etcd.crt etcd.key

volumes:
  zkv-data:
    name: ${VOLUME:-zkv_zkv-data}
