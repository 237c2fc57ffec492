"""`.ci/image` publishes a release to a real registry, and users pull it. This needs Debian's docker-registry and qemu-user-static.

Invariant: the registry listens on loopback, and also serves the base image, so no other registry is asked.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from cluster import NODES, Cluster
from gateway import Gateway, batch
from machine import BASE, Machine, free_port, wait_until
from page import ROOT, command
from single import RUN

UP = command("compose .* up -d$")
SCRIPT = ROOT / ".ci/image"
SOURCE_URL = "https://example.com/Owner/quorate"
LABEL_PREFIX = "org.opencontainers.image."
# Installing packages under emulation is slow.
BUILD_SECONDS = 3600


def forget_images(machine: Machine, prefix: str) -> None:
    """Removes images from the engine, so that their next use has to load or pull them."""
    for image in machine.attempt("docker images --format '{{.Repository}}:{{.Tag}}'").stdout.split():
        if image.startswith(prefix):
            machine.attempt(f"docker rmi {image}")


@contextmanager
def serve(machine: Machine) -> Iterator[str]:
    """Runs a registry, and yields its address."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    config = machine.home / "registry.yml"
    storage = {"filesystem": {"rootdirectory": str(machine.home / "registry")}}
    config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))
    with subprocess.Popen(["docker-registry", "serve", config], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until("the registry", lambda: Gateway(port).send("/v2/")[0] == 200)
            yield address
        finally:
            process.kill()
            forget_images(machine, f"{address}/")


def publish_base(machine: Machine, base: str) -> None:
    """Gives the builds one base for both architectures, as Debian's own image is."""
    machine.run(f"{ROOT}/tests/e2e/docker/base-image arm64", seconds=BUILD_SECONDS)
    # Docker 20.10 labels every imported image with its own architecture, so the files go through a build.
    machine.run(f"mkdir base && docker create --name {machine.name}-base {BASE}:arm64 && docker export {machine.name}-base > base/root.tar")
    machine.run(f"docker build --platform linux/arm64 --tag {base}:arm64 --file - base", "FROM scratch\nADD root.tar /\n")
    machine.run(f"docker tag {BASE} {base}:amd64 && docker push --all-tags {base}")
    machine.run(f"docker buildx imagetools create --tag {base} {base}:amd64 {base}:arm64")
    machine.env |= {"BASE_IMAGE": base, "BUILD_IMAGE": base}


def write_archives(machine: Machine, version: str) -> None:
    """Packs the programs as `.ci/release` does."""
    programs = {"amd64": machine.program, "arm64": os.path.realpath(os.environ["QUORATE_ARM64"])}
    machine.run("mkdir packages")
    for architecture, program in programs.items():
        stem = f"quorate_{version}_{architecture}"
        machine.run(f"install -D {program} {stem}/quorate && tar -I 'gzip -1' -cf packages/{stem}.tar.gz {stem}")
    machine.run("cd packages && sha256sum quorate_* > SHA256SUMS")


def digest(machine: Machine, image: str) -> str:
    return json.loads(machine.run(f"docker buildx imagetools inspect --format '{{{{json .Manifest}}}}' {image}"))["digest"]


def check_damage_is_refused(machine: Machine, name: str, version: str) -> None:
    machine.run("cp -r packages damaged && truncate --size=-1 damaged/*arm64.image.tar.gz")
    refused = machine.attempt(f"{SCRIPT} push damaged {name} {version}")
    assert refused.returncode != 0 and "does not match SHA256SUMS" in refused.stderr, refused.stderr
    assert "not found" in machine.attempt(f"docker buildx imagetools inspect {name}:{version}-amd64").stderr


def check_pulled_image(machine: Machine, name: str, version: str, architecture: str) -> None:
    machine.run(f"docker pull --platform linux/{architecture} {name}:{version}")
    [image] = json.loads(machine.run(f"docker image inspect {name}:{version}"))
    assert image["Architecture"] == architecture
    labels = image["Config"]["Labels"]
    assert labels[f"{LABEL_PREFIX}version"] == version
    assert labels[f"{LABEL_PREFIX}source"] == SOURCE_URL

    machine.flags = f"--platform linux/{architecture}"
    machine.follow(RUN.removesuffix("quorate") + f"{name}:{version}")
    machine.wait_healthy()
    assert machine.run(f"docker exec {machine.name} dpkg --print-architecture").strip() == architecture
    machine.gateway.write(batch(1))
    assert machine.gateway.points() == batch(1)
    machine.follow("docker rm --force quorate && docker volume rm quorate")
    forget_images(machine, name)


def check_compose_pulls(machine: Machine, image: str) -> None:
    """The Compose file needs the name in one line, and no source."""
    cluster = Cluster(machine)
    cluster.file.write_text(cluster.file.read_text().replace(f"image: {machine.name}\n", f"image: {image}\n", 1))
    (machine.home / "Dockerfile").unlink()
    cluster.follow(UP)
    cluster.wait_for_copies()
    assert {machine.inspect(cluster.container(node))["Config"]["Image"] for node in NODES} == {image}
    cluster.gateways[0].write(batch(2))
    assert cluster.gateways[2].points() == batch(2)
    cluster.compose("down --volumes")


def check_tags_only_advance(machine: Machine, name: str) -> None:
    """Publishes empty images as further releases, and follows the tags."""
    machine.run("mkdir later && touch later/empty")
    steps = [
        ("90.9.0", {"90.9": "90.9.0", "latest": "90.9.0"}),
        ("90.10.1", {"90.9": "90.9.0", "90.10": "90.10.1", "latest": "90.10.1"}),
        ("90.9.1", {"90.9": "90.9.1", "latest": "90.10.1"}),
        ("90.10.0", {"90.10": "90.10.1", "latest": "90.10.1"}),
        ("90.10.2-rc.1", {"90.10": "90.10.1", "latest": "90.10.1"}),
    ]
    for version, expected in steps:
        recipe = f"FROM scratch\nCOPY empty /\nLABEL {LABEL_PREFIX}version={version}\n"
        for architecture in ["amd64", "arm64"]:
            image = f"{name}:{version}-{architecture}"
            machine.run(f"docker build --platform linux/{architecture} --tag {image} --file - later", recipe)
            machine.run(f"docker save {image} | gzip > later/quorate_{version}_{architecture}.image.tar.gz")
        machine.run(f"cd later && sha256sum quorate_* > SHA256SUMS && {SCRIPT} push . {name} {version}")
        for tag, target in expected.items():
            assert digest(machine, f"{name}:{tag}") == digest(machine, f"{name}:{target}"), f"{tag} is not {target} after {version}"


def publish(machine: Machine) -> str:
    version = machine.run(f"{machine.program} --version").split()[1]
    with serve(machine) as address:
        repository = f"{address}/Owner/quorate"
        name = repository.lower()
        publish_base(machine, f"{address}/base")
        write_archives(machine, version)
        machine.run(f"{SCRIPT} build packages {repository} {version} {SOURCE_URL}", seconds=BUILD_SECONDS)
        machine.run("cd packages && sha256sum --check --strict SHA256SUMS")
        # The workflow pushes from another machine.
        forget_images(machine, name)
        check_damage_is_refused(machine, name, version)

        tags = [version] if "-" in version else [version, version.rpartition(".")[0], "latest"]
        digests = set()
        for _ in range(2):
            machine.run(f"{SCRIPT} push packages {repository} {version}")
            digests |= {digest(machine, f"{name}:{tag}") for tag in tags}
        assert len(digests) == 1, "all tags name one image, also after a repeated push"
        forget_images(machine, name)

        for architecture in ["amd64", "arm64"]:
            check_pulled_image(machine, name, version, architecture)
        check_compose_pulls(machine, f"{name}:{version}")
        check_tags_only_advance(machine, name)
    return f"{', '.join(tags)} are published, and the pulled image serves on amd64 and arm64"
