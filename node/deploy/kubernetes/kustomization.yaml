# Three nodes on Kubernetes. See docs/operating/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [quorate.yaml]
images:
  # Name your registry and your tag here.
  - { name: quorate, newName: quorate, newTag: latest }
replicas:
  # Follow "Growing" and "Shrinking" in the manual before you change this.
  - { name: quorate, count: 3 }
