# Three managers, one of which is the leader. Their state is in etcd.
apiVersion: v1
kind: Service
metadata: {name: zkv-manager}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: zkv-manager}
  ports: [{port: 5550}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: zkv-manager}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: zkv-manager}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zkv-manager}
spec:
  serviceName: zkv-manager
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: zkv-manager}}
  template:
    metadata: {labels: {app: zkv-manager}}
    spec:
      terminationGracePeriodSeconds: 10
      shareProcessNamespace: true  # so that zkv is not PID 1, which misses a SIGTERM while Python starts
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: zkv-manager}}
      containers:
        - name: manager
          image: zkv
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
          command: [zkv-manager, "--bind=tcp://$(POD_IP):5550"]
          envFrom: [{configMapRef: {name: zkv}}]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: ZKV_MANAGER_HEARTBEAT_PORT, value: "5551"}
            - {name: ZKV_MANAGER_MAP_PORT, value: "5552"}
            - {name: ETCDCTL_CACERT, value: /etcd/tls.crt}
            - {name: ETCDCTL_CERT, value: /etcd/tls.crt}
            - {name: ETCDCTL_KEY, value: /etcd/tls.key}
          resources:
            requests: {cpu: 200m, memory: 256Mi}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: etcd, mountPath: /etcd, readOnly: true}
          livenessProbe:
            tcpSocket: {port: 5550}
          readinessProbe:  # the manager replies, and a leader can be reached through it
            exec: {command: [sh, -c, 'zkv-admin status --manager "tcp://$POD_IP:5550"']}
            timeoutSeconds: 8
      volumes:
        - {name: secret, secret: {secretName: zkv, defaultMode: 0440}}
        - {name: etcd, secret: {secretName: zkv-etcd, defaultMode: 0440}}
