# /metrics for Prometheus. The page is served only on the pod's loopback, which `kubectl port-forward` reaches.
apiVersion: v1
kind: Service
metadata:
  name: zkv-web
  labels: {app: zkv-web}
spec:
  selector: {app: zkv-web}
  ports: [{name: http, port: 8550}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: zkv-web}
spec:
  replicas: 1  # a page keeps its session in one process
  selector: {matchLabels: {app: zkv-web}}
  template:
    metadata: {labels: {app: zkv-web}}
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
        - name: web
          image: zkv
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
          command: [zkv-web, --host=0.0.0.0, --port=8550, --remote-metrics]  # on an IPv6 network: "--host=::"
          envFrom: [{configMapRef: {name: zkv}}]
          ports: [{name: http, containerPort: 8550}]
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
          readinessProbe:
            httpGet: {path: /metrics, port: 8550}
            timeoutSeconds: 5
      volumes:
        - {name: secret, secret: {secretName: zkv, defaultMode: 0440}}
