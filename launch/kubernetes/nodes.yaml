# The storage nodes. docs/operating/kubernetes.md explains scaling, upgrades and the hook.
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
  # There is no `replicas`, so that `kubectl apply` keeps the number that `kubectl scale` has set. If you have applied
  # a version of this file that had the field, first follow "Kubernetes" in docs/reference/upgrade-notes.md.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: zkv-node}}
  template:
    metadata: {labels: {app: zkv-node}}
    spec:
      terminationGracePeriodSeconds: 600  # 540 s for the hook, and the rest for the node to close its WAL
      shareProcessNamespace: true  # so that zkv is not PID 1, which misses a SIGTERM while Python starts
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
          labelSelector: {matchLabels: {app: zkv-node}}
      containers:
        - name: node
          image: zkv
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
          command: [zkv-node, "--bind=tcp://$(POD_IP):5560", --data-dir=/data/node]
          envFrom: [{configMapRef: {name: zkv}}]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: ZKV_NODE_DIRECT_PORT, value: "5561"}
            - {name: ZKV_NODE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ZKV_NODE_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # Empty where Kubernetes does not copy this label from machines to their pods.
            - {name: ZKV_NODE_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}  # see ZKV_NODE_MEMORY_LIMIT; no CPU limit, because a throttled node loses its leases
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
          startupProbe:  # holds back rollouts and evictions until all shards have their copies again
            exec: {command: [sh, -c, 'zkv-admin ready --ignore-disks "$ZKV_NODE_NAME"']}
            initialDelaySeconds: 2  # until then the manager may still consider the pod's previous process up
            periodSeconds: 2
            timeoutSeconds: 8
            failureThreshold: 100000000  # never restart a node because of the state of the cluster
          livenessProbe:
            tcpSocket: {port: 5560}
          readinessProbe:
            tcpSocket: {port: 5560}
          lifecycle:
            preStop:
              # If this fails, the node is stopped anyway, and its data stays on its volume.
              # --timeout outlasts a restart of the managers, and ends the hook if they have been stopped.
              exec: {command: [sh, -c, 'timeout 540 zkv-admin prepare-stop --timeout=15 "$ZKV_NODE_NAME"']}
      volumes:
        - {name: secret, secret: {secretName: zkv, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
