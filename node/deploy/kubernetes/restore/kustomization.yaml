# A pod for listing and restoring backups. Remove it afterwards. See docs/operating/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [pod.yaml]
components: [../image]
