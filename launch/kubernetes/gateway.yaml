# Gateways for Redis clients, at rediss://zkv-gateway:6379. kustomization.yaml says how to turn them on.
# They do not mount the cluster's secret: each client logs in with that of a zkv user.
apiVersion: v1
kind: Service
metadata:
  name: zkv-gateway
  labels: {app: zkv-gateway}
spec:
  selector: {app: zkv-gateway}
  ports: [{name: redis, port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: zkv-gateway}
spec:
  replicas: 1
  selector: {matchLabels: {app: zkv-gateway}}
  template:
    metadata: {labels: {app: zkv-gateway}}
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
      containers:
        - name: gateway
          image: zkv
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
          # On an IPv6 network: "--bind=[::]:6379"
          command: [zkv, gateway, "--bind=0.0.0.0:6379", --tls-cert=/tls/tls.crt, --tls-key=/tls/tls.key]
          env:
            - {name: ZKV_MANAGER, valueFrom: {configMapKeyRef: {name: zkv, key: ZKV_MANAGER}}}
            # During an outage, clients wait as for a paused Redis. With never, commands fail after 3 seconds.
            - {name: ZKV_GATEWAY_HOLD, value: always}
            # For a program from one Redis server (docs/guide/namespaces.md). YAML needs the quotes.
            # - {name: ZKV_GATEWAY_NAMESPACE, value: "{redis}"}
          ports: [{name: redis, containerPort: 6379}]
          resources:
            requests: {cpu: 500m, memory: 256Mi}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
          readinessProbe:
            tcpSocket: {port: 6379}
      volumes:
        - {name: tls, secret: {secretName: zkv-gateway-tls, defaultMode: 0440}}
