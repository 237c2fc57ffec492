# The invitations have the names of both Services, so keep those. Nothing here owns a volume, so `kubectl delete -k` keeps the data.

# Senders and Grafana use this address.
apiVersion: v1
kind: Service
metadata:
  name: quorate
  labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: gateway }
spec:
  selector: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: node }
  ports: [{ name: https, port: 8086 }]
---
# This gives each pod its name in DNS. Nodes must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate-nodes
  labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: node }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: node }
  ports: [{ name: quic, port: 7100, protocol: UDP }, { name: https, port: 8086 }]
---
# A shard has three copies however many pods there are, so only one pod may be away.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: node }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate-nodes
  # No pod has a quorum alone, so none waits for the one before it. Updates still take one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: node }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The pause before the stop takes 5 s, and a node ends within 25 s.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 1500
        runAsGroup: 1500
        fsGroup: 1500
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # Pods share a host only if there are more pods than usable hosts, as during a drain. They do not move back afterwards.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: node }
      containers:
        - name: quorate
          image: quorate
          imagePullPolicy: IfNotPresent
          args: [container, --invitations, /invitations]
          env:
            # With this, a pod refuses a volume or an invitation that belongs to another namespace.
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - { name: INFLUXDB_DB, value: metrics }
            - { name: INFLUXDB_HTTP_AUTH_ENABLED, value: "true" }
            - { name: INFLUXDB_ADMIN_USER, value: admin }
            - name: INFLUXDB_ADMIN_PASSWORD
              valueFrom: { secretKeyRef: { name: quorate, key: password } }
            - { name: QUORATE__GATEWAY_SETTINGS__PLAIN, value: "false" }
            - { name: QUORATE__GATEWAY_SETTINGS__TLS_CERT, value: /var/lib/influxdb/quorate/certs }
          ports: [{ name: https, containerPort: 8086 }, { name: quic, containerPort: 7100, protocol: UDP }]
          # The node takes five eighths of the limit, and leaves the rest to the page cache.
          resources:
            requests: { cpu: 250m, memory: 1Gi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # This sets the pace of an update: a pod that serves gives the cluster a minute to become healthy, and then passes in
          # any case. It never ends a pod that waits for its cluster or replays its journal.
          startupProbe:
            exec:
              command:
                - sh
                - -c
                - curl -fsSk --noproxy '*' https://127.0.0.1:8086/ping && { quorate status --wait healthy --timeout 60s; true; }
            periodSeconds: 3
            timeoutSeconds: 90
            failureThreshold: 1000000
          # /ping needs no quorum, unlike /health.
          readinessProbe:
            httpGet: { path: /ping, port: https, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: /ping, port: https, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 12
          # The Service needs a moment to stop sending requests here.
          lifecycle:
            preStop: { exec: { command: [sleep, "5"] } }
          volumeMounts:
            - { name: data, mountPath: /var/lib/influxdb }
            - { name: invitations, mountPath: /invitations, readOnly: true }
      volumes:
        # A member needs no invitation, so it also starts without this Secret.
        - name: invitations
          secret: { secretName: quorate-invitations, defaultMode: 0440, optional: true }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
