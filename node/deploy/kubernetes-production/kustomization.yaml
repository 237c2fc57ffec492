# The overlay for production, which needs three hosts. See docs/operating/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../kubernetes]
patches:
  - target: { kind: StatefulSet, name: quorate }
    patch: |
      # The pod of a drained host waits for a free one, because a host with two pods would take the majority with it.
      - op: add
        path: /spec/template/spec/topologySpreadConstraints/0/minDomains
        value: 3
      # The node's /ready fails while it is cut off from the majority, and passes with a full disk. It listens only on loopback.
      # Three failures in a row take longer than an election.
      - op: replace
        path: /spec/template/spec/containers/0/readinessProbe
        value:
          exec:
            command:
              - sh
              - -c
              - |
                if curl -sS --fail-with-body --noproxy '*' http://127.0.0.1:7180/ready; then
                  touch /dev/shm/was-ready
                  exit 0
                fi
                # An update that cures most pods would wait for its first one for ever. So a pod that has never had a majority
                # passes while the Service has no pod (curl's 7), or answers that it is unhealthy (22).
                [ -e /dev/shm/was-ready ] && exit 1
                curl -fsk --noproxy '*' --max-time 3 -o /dev/null https://quorate:8086/health
                case $? in 7 | 22) exit 0 ;; *) exit 1 ;; esac
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 3
