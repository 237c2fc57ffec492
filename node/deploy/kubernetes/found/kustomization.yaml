# Bootstraps the cluster without `kubectl exec`. Remove it afterwards. See docs/operating/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [job.yaml]
components: [../image]
