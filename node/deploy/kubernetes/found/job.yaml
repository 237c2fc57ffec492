# `quorate pods found` leaves its order in the first pod's volume, so this Job runs with that pod's name and volume, on its host.
# It has no time to live, because Argo CD and Flux would create it again.
apiVersion: batch/v1
kind: Job
metadata:
  name: quorate-found
spec:
  backoffLimit: 10
  template:
    spec:
      hostname: quorate-0
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { statefulset.kubernetes.io/pod-name: quorate-0 }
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
        - name: found
          image: quorate
          imagePullPolicy: IfNotPresent
          args: [pods, found]
          env:
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
          resources:
            requests: { cpu: 10m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/influxdb }
            - { name: invitations, mountPath: /invitations, readOnly: true }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-quorate-0 } }
        - { name: invitations, secret: { secretName: quorate-invitations, defaultMode: 0440 } }
