# An etcd for installations that have none. Clients and peers need TLS and the key that create_secrets.py makes.
apiVersion: v1
kind: Service
metadata: {name: zkv-etcd}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: zkv-etcd}
  ports: [{port: 2379}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: zkv-etcd}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: zkv-etcd}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zkv-etcd}
spec:
  serviceName: zkv-etcd
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: zkv-etcd}}
  template:
    metadata: {labels: {app: zkv-etcd}}
    spec:
      terminationGracePeriodSeconds: 30
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch  # otherwise each start would give the group access to every file
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: zkv-etcd}}
      containers:
        - name: etcd
          image: etcd
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
          command:
            - etcd
            - --name=$(POD)
            - --data-dir=/data/etcd-tls  # the data holds the URLs of the peers, so data from without TLS cannot be used
            - --auto-compaction-retention=1h
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --advertise-client-urls=https://$(POD).zkv-etcd:2379
            - --initial-advertise-peer-urls=https://$(POD).zkv-etcd:2380
            - --initial-cluster=zkv-etcd-0=https://zkv-etcd-0.zkv-etcd:2380,zkv-etcd-1=https://zkv-etcd-1.zkv-etcd:2380,zkv-etcd-2=https://zkv-etcd-2.zkv-etcd:2380
            - --client-cert-auth
            - --trusted-ca-file=/etcd/tls.crt
            - --cert-file=/etcd/tls.crt
            - --key-file=/etcd/tls.key
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/etcd/tls.crt
            - --peer-cert-file=/etcd/tls.crt
            - --peer-key-file=/etcd/tls.key
            - --listen-metrics-urls=http://0.0.0.0:2381  # only /health and /metrics, for the probe
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: etcd, mountPath: /etcd, readOnly: true}
          readinessProbe:
            httpGet: {path: /health, port: 2381}
      volumes:
        - {name: etcd, secret: {secretName: zkv-etcd, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: zkv-etcd}
spec:
  podSelector: {matchLabels: {app: zkv-etcd}}
  ingress:
    - from:
        - podSelector: {matchExpressions: [{key: app, operator: In, values: [zkv-etcd, zkv-manager]}]}
