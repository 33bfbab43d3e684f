# The storage nodes. Each is drained before its pod ends, and the next one waits until the cluster is healthy.
apiVersion: v1
kind: Service
metadata: {name: zkv-node}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: zkv-node}
  ports: [{port: 5560}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: zkv-node}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: zkv-node}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zkv-node}
spec:
  serviceName: zkv-node
  replicas: 4
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: zkv-node}}
  template:
    metadata: {labels: {app: zkv-node}}
    spec:
      terminationGracePeriodSeconds: 600  # as long as a drain may take
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: zkv-node}}
      containers:
        - name: node
          image: zkv
          command: [zkv-node, "--bind=tcp://$(POD_IP):5560", --data-dir=/data/node]
          envFrom: [{configMapRef: {name: zkv}}]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: ZKV_NODE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ZKV_NODE_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # Empty where Kubernetes does not copy this label from machines to their pods.
            - {name: ZKV_NODE_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}  # none of processors: a node that is throttled loses its leases
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
          livenessProbe:
            tcpSocket: {port: 5560}
          readinessProbe:
            exec: {command: [sh, -c, 'zkv-admin ready "$ZKV_NODE_NAME"']}
            timeoutSeconds: 8
          lifecycle:
            preStop:
              # If that is refused the node ends all the same, and its data stays on its volume.
              exec: {command: [sh, -c, 'zkv-admin drain "$ZKV_NODE_NAME"']}
      volumes:
        - {name: secret, secret: {secretName: zkv, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
