# Any variable of docs/reference/settings.md can be set here.
apiVersion: v1
kind: ConfigMap
metadata: {name: zkv}
data:
  ZKV_NODES: "4"  # how many nodes a new cluster waits for; `kubectl scale` sets the number of pods
  ZKV_REPLICAS: "3"
  ZKV_NODE_MEMORY_LIMIT: 1GiB  # the container in nodes.yaml also has room for the copies of one missing node
  ZKV_SECRET_FILE: /secret/secret
  ZKV_MANAGER: tcp://zkv-manager-0.zkv-manager:5550,zkv-manager-1.zkv-manager:5550,zkv-manager-2.zkv-manager:5550
  ZKV_MANAGER_STATE: etcd://zkv-etcd-0.zkv-etcd:2379,zkv-etcd-1.zkv-etcd:2379,zkv-etcd-2.zkv-etcd:2379/zkv
