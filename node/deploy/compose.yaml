# Three nodes, and Grafana with Quorate as a data source and a dashboard of the cluster. See docs/operating/containers.md.
#
#   QUORATE_PASSWORD=... docker compose up --build
#
# The user is `admin`, in Quorate and in Grafana.
name: quorate

x-node: &node
  # To use an image from a registry, put its name and version here, and leave out --build.
  image: quorate
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s

services:
  n1:
    <<: *node
    # This service builds or pulls the image for all nodes.
    build: ../..
    pull_policy: missing
    depends_on: [invite]
    # If n1 loses its volume, the invitations keep it from founding a second cluster, and it returns with its own.
    command: [container, --advertise, n1, --invitations, /invitations]
    environment:
      INFLUXDB_DB: metrics
      INFLUXDB_HTTP_AUTH_ENABLED: "true"
      INFLUXDB_ADMIN_USER: admin
      INFLUXDB_ADMIN_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes: ["n1:/var/lib/influxdb", "invitations:/invitations:ro"]
    ports: ["127.0.0.1:8086:8086"]
    # The name `nodes` leads to every node that runs, so that Grafana depends on none of them.
    networks: &any-node { default: { aliases: [nodes] } }

  # This makes the invitations with the CA of n1. Only n1 may depend on it, and nothing on n1, because `down --volumes SERVICE` also
  # deletes the volumes of all that the service depends on. A new node waits for its file instead. The container stays
  # when it is done, because `up --wait` takes its end for a failure.
  invite:
    <<: *node
    restart: "no"
    healthcheck: { test: [CMD, "true"] }
    entrypoint: [sh, -c]
    command:
      - |
        trap exit TERM
        for name in n1 n2 n3; do
          until [ -s /invitations/$$name ] || [ -s /invitations/n3 ]; do
            until [ -e $$QUORATE_DIR/cluster.json ]; do sleep 1; done
            # If n1 has lost the CA, which shows only once it has returned, the members run without their invitations.
            [ -e $$QUORATE_DIR/pki/ca.key ] || break
            # n1 opens its port only after it has created the users. A node that joined sooner would refuse their passwords.
            until bash -c ': < /dev/tcp/n1/8086' 2> /dev/null; do sleep 1; done
            quorate invite $$name --advertise $$name > /invitations/.new && mv /invitations/.new /invitations/$$name || sleep 1
          done
        done
        sleep infinity & wait
    volumes: ["n1:/var/lib/influxdb", "invitations:/invitations"]

  n2:
    <<: *node
    command: [container, --join, /invitations/n2]
    volumes: ["n2:/var/lib/influxdb", "invitations:/invitations:ro"]
    ports: ["127.0.0.1:8087:8086"]
    networks: *any-node

  n3:
    <<: *node
    command: [container, --join, /invitations/n3]
    volumes: ["n3:/var/lib/influxdb", "invitations:/invitations:ro"]
    ports: ["127.0.0.1:8088:8086"]
    networks: *any-node

  # The dashboard shows the nodes' own metrics, which must stay readable while the cluster is down.
  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/quorate.yml, --storage.tsdb.path=/prometheus]
    configs: [{ source: scrapes, target: /etc/prometheus/quorate.yml }]
    secrets: [password]
    volumes: ["prometheus:/prometheus"]

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/password
    configs:
      - { source: sources, target: /etc/grafana/provisioning/datasources/quorate.yml }
      - { source: dashboards, target: /etc/grafana/provisioning/dashboards/quorate.yml }
      - { source: dashboard, target: /etc/grafana/dashboards/quorate.json }
    secrets: [password]
    volumes: ["grafana:/var/lib/grafana"]
    ports: ["127.0.0.1:3000:3000"]

secrets:
  password: { environment: QUORATE_PASSWORD }

volumes: { n1: {}, n2: {}, n3: {}, invitations: {}, prometheus: {}, grafana: {} }

configs:
  scrapes:
    content: |
      scrape_configs:
        - job_name: quorate
          scrape_interval: 5s
          basic_auth: { username: admin, password_file: /run/secrets/password }
          static_configs: [{ targets: ["n1:8086", "n2:8086", "n3:8086"] }]
  sources:
    content: |
      apiVersion: 1
      datasources:
        - name: Quorate
          type: influxdb
          url: http://nodes:8086
          user: admin
          isDefault: true
          jsonData: { dbName: metrics, httpMode: POST }
          # Grafana's image fills this variable from the secret. With braces or from a file, a $$ in the value would be expanded too.
          secureJsonData: { password: $$GF_SECURITY_ADMIN_PASSWORD }
        - name: Prometheus
          type: prometheus
          url: http://prometheus:9090
  dashboards:
    content: |
      apiVersion: 1
      providers: [{ name: Quorate, type: file, options: { path: /etc/grafana/dashboards } }]
  dashboard:
    file: grafana-dashboard.json
