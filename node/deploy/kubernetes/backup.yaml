# A nightly backup of the cluster of quorate.yaml. See docs/operating/kubernetes.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: quorate-backup
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 10Gi } }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: quorate-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 1500
            runAsGroup: 1500
            fsGroup: 1500
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              # Name the same image as in kustomization.yaml.
              image: quorate
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -ec
                - |
                  quorate backup /backup/quorate
                  quorate backup verify /backup/quorate
                  quorate backup prune /backup/quorate --keep 14
              env:
                - name: QUORATE_INVITE
                  valueFrom: { secretKeyRef: { name: quorate-invitations, key: admin } }
              resources:
                requests: { cpu: 100m, memory: 256Mi }
                limits: { memory: 1Gi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts: [{ name: backup, mountPath: /backup }]
          volumes:
            - { name: backup, persistentVolumeClaim: { claimName: quorate-backup } }
