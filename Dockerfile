# The image of Quorate. See docs/operating/containers.md.
ARG BUILD_IMAGE=rust:1-bookworm
ARG BASE_IMAGE=debian:bookworm-slim
# `source` compiles the program. `built` takes the file `quorate` of the context, and needs BuildKit, which skips unused stages.
ARG PROGRAM=source

FROM ${BUILD_IMAGE} AS source
WORKDIR /source
COPY . .
RUN cargo build --release --locked && strip -o /quorate target/release/quorate

# The older builder runs every stage, so the file is copied only when a later stage starts from this one.
FROM ${BASE_IMAGE} AS built
ONBUILD COPY quorate /quorate

FROM ${PROGRAM} AS program

FROM ${BASE_IMAGE}
# The health checks and scripts of InfluxDB's services call curl, wget or influx. Subscriptions and imports over HTTPS need the roots.
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates curl influxdb-client wget \
 && rm -rf /var/lib/apt/lists/* \
 && groupadd --gid 1500 quorate \
 && useradd --uid 1500 --gid 1500 --no-create-home quorate \
 && install -d -o 1500 -g 1500 /var/lib/influxdb /invitations /backup \
 && ln -s /usr/local/bin/quorate /usr/bin/influxd
COPY --from=program /quorate /usr/local/bin/quorate
# The volume is where InfluxDB's image has it, and `influxd` means `quorate container`, so that most Compose files need no other change.
ENV QUORATE_DIR=/var/lib/influxdb/quorate QUORATE_UID=1500
VOLUME /var/lib/influxdb
USER 1500:1500
EXPOSE 8086 7100/udp
# Proxies drop an unhealthy container, so the check passes while queries work, also with a full disk.
# The first start may import years of InfluxDB's points. A service's own check inherits the start period, so that is short, and
# this check waits instead.
HEALTHCHECK --interval=10s --timeout=24h --start-period=30s CMD ["quorate", "container", "--health-check"]
ENTRYPOINT ["quorate"]
CMD ["container"]
