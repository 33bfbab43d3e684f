# docs/KUBERNETES.md says how this is used.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [settings.yaml, etcd.yaml, managers.yaml, nodes.yaml, web.yaml]
images:
  - {name: zkv, newName: zkv, newTag: local}  # yours; another tag is a rolling upgrade
  - {name: etcd, newName: etcd, newTag: v3.5.21}  # the etcd project's, from the registry that you use
secretGenerator:
  - {name: zkv, files: [secret=cluster.secret]}
  - {name: zkv-client, files: [secret=client.secret]}
generatorOptions:
  disableNameSuffixHash: true  # processes follow their file, so secrets are exchanged without a restart
