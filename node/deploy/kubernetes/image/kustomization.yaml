# The image of the nodes, and of the pods that found, back up and restore.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
images:
  # Name your registry and your tag here.
  - { name: quorate, newName: quorate, newTag: latest }
