# docs/operating/kubernetes.md explains how to use this file.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [settings.yaml, etcd.yaml, managers.yaml, nodes.yaml, web.yaml, gateway.yaml, backup.yaml]
replicas:
  # For Redis clients: run `kubectl create secret tls zkv-gateway-tls --cert=FILE --key=FILE`, and raise the count.
  - {name: zkv-gateway, count: 0}
  # For automatic backups: choose the size of the volume in backup.yaml, and set the count to 1.
  - {name: zkv-backup, count: 0}
images:
  - {name: zkv, newName: zkv, newTag: local}  # your image; changing the tag starts a rolling upgrade
  - {name: etcd, newName: etcd, newTag: v3.5.21}  # the official image, from your registry
secretGenerator:  # `python launch/kubernetes/create_secrets.py` creates these files
  - {name: zkv, files: [secret=cluster.secret]}
  - {name: zkv-client, files: [secret=client.secret]}
  - {name: zkv-etcd, files: [tls.crt=etcd.crt, tls.key=etcd.key]}
generatorOptions:
  disableNameSuffixHash: true  # processes reload the file, so secrets rotate without a restart
