# The nightly backup. It leaves out volume.yaml, so that deleting it keeps the backups. See docs/operating/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [cronjob.yaml]
components: [../image]
