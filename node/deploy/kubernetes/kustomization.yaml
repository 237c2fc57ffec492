# Three nodes on any number of hosts. ../kubernetes-production builds on this. See docs/operating/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [quorate.yaml]
# Name your image in image/kustomization.yaml.
components: [image]
replicas:
  # Follow "Growing" and "Shrinking" in the manual before you change this.
  - { name: quorate, count: 3 }
