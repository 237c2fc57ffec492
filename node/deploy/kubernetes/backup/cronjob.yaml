# A nightly backup onto the volume of backup/volume.yaml. See docs/operating/kubernetes.md.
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
              image: quorate
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -ec
                - |
                  # A directory belongs to one cluster. After a restore or a recovery, the backups go on in quorate-2, quorate-3
                  # and so on. Only the last directory is pruned.
                  number=$(ls /backup | grep -Ex 'quorate-[1-9][0-9]*' | cut -d - -f 2 | sort -n | tail -n 1)
                  dir=quorate${number:+-$number}
                  if output=$(quorate backup /backup/$dir 2>&1); then
                    echo "$output"
                  elif echo "$output" | grep -q 'has the backups of another cluster'; then
                    dir=quorate-$((${number:-1} + 1))
                    echo "this cluster is new, so its backups go to $dir, and the earlier ones stay"
                    quorate backup /backup/$dir
                  else
                    echo "$output" >&2
                    exit 1
                  fi
                  quorate backup verify /backup/$dir
                  quorate backup prune /backup/$dir --keep 14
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
