# The volume of the backups. Deleting this claim deletes them, so no kustomization has it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: quorate-backup
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 10Gi } }
