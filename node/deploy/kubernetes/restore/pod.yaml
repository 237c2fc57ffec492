# This pod has the backups and an admin's invitation, and waits for `kubectl exec`.
apiVersion: v1
kind: Pod
metadata:
  name: quorate-restore
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  # As the first process of a container, `sleep` ignores the request to stop.
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 1500
    runAsGroup: 1500
    fsGroup: 1500
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: restore
      image: quorate
      imagePullPolicy: IfNotPresent
      command: [sleep, infinity]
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
