# Automatic backups, on a volume of their own. kustomization.yaml says how to turn them on.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zkv-backup}
spec:
  serviceName: zkv-backup
  replicas: 1
  selector: {matchLabels: {app: zkv-backup}}
  template:
    metadata: {labels: {app: zkv-backup}}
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
        fsGroupChangePolicy: OnRootMismatch  # otherwise each start would give the group access to every file
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: zkv
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
          command: [zkv-admin, backup, --backup-dir=/backups/zkv, --backup-every=1m]
          envFrom: [{configMapRef: {name: zkv}}]
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts:
            - {name: backups, mountPath: /backups}
            - {name: tmp, mountPath: /tmp}  # for `zkv admin restore` and `zkv admin load`
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: secret, secret: {secretName: zkv, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: backups}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 50Gi}}  # docs/operating/backup.md says how much room backups need
