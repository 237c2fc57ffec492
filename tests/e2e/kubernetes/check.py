#!/usr/bin/env python3
"""Follows docs/operating/kubernetes.md on a real Kubernetes, while a sender writes at quorum through the Service.

Usage, as root and after `install`: check.py PROGRAM [PART...]

Without parts, it runs all of them. QUORATE_OLD may name the program of the last release, with which `upgrading` then begins.

Invariants: the commands and Prometheus's job come from the page, and the manifests from the repository. Only what the page leaves to
the operator is replaced. Each part leaves three ready pods, and every acknowledged point must then be readable.
"""

import json
import os
import re
import sys
from pathlib import Path

from cluster import HOSTS, ROOT, get, isolate, sh, start, start_kubernetes, succeeds, wait_until
from sender import Sender

PAGE = (ROOT / "docs/operating/kubernetes.md").read_text()
IMAGE = "quorate-test-kubernetes"
OLD_IMAGE = f"{IMAGE}-old" if "QUORATE_OLD" in os.environ else IMAGE
PAUSE = "quorate-test-pause"
BASE = "node/deploy/kubernetes"
NODES = "-l app.kubernetes.io/component=node"


def block(heading: str, number: int = 0, page: str = PAGE, image: str = IMAGE) -> str:
    """A block of code under a heading of the page."""
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    code = re.findall(r"```\w+\n(.*?)```", section, re.S)[number]
    return code.replace(" quorate pods invite ", f" {image} pods invite ")


def name_image(tag: str) -> None:
    """Names the image in the one place that the page gives."""
    sh(f"sed -i 's/newName: .*/newName: named, newTag: {tag} }}/' {BASE}/image/kustomization.yaml")


def images(pods: str = NODES) -> set[str]:
    """The images of these pods."""
    return {pod["spec"]["containers"][0]["image"] for pod in get(f"pods {pods}")["items"]}


def hosts() -> list[str | None]:
    """The host of each node's pod."""
    return [pod["spec"].get("nodeName") for pod in get(f"pods {NODES}")["items"]]


def administers(invitation: str) -> bool:
    """Whether the cluster takes an admin's command with this invitation."""
    return succeeds(f"kubectl exec -i quorate-0 -- quorate token ls --invite /dev/stdin < {invitation}")


def status_with(sender: Sender, token: str) -> int:
    """The status of a query with this token."""
    return sender.post("/query?q=SHOW+DATABASES", "", {"Authorization": f"Token {token}"})[0]


def remove_cluster() -> None:
    """Removes everything but the backups."""
    sh(f"kubectl delete -k {BASE}; kubectl delete pvc {NODES}; kubectl delete secret quorate quorate-invitations; rm -r secrets")


def quorate(words: str, pod: int = 0) -> str:
    """The output of a command in a pod."""
    return sh(f"kubectl exec quorate-{pod} -- quorate {words}")


def wait_ready(count: int) -> None:
    """Waits until there are this many pods, and all are ready."""
    wait_until(
        f"{count} ready pods", lambda: [get("sts/quorate")["status"].get(it, 0) for it in ["replicas", "readyReplicas"]] == [count] * 2
    )


def members() -> list[str]:
    """The names of the members."""
    return sorted(node["name"] for node in json.loads(quorate("status --json"))["nodes"])


def upgrading() -> None:
    """The last release runs on a single host, and takes the new base. With more hosts, it takes the overlay."""
    git = f"git -c safe.directory={ROOT} -C {ROOT}"
    release = (ROOT / ".ci/last-release").read_text().strip()
    page = sh(f"{git} show {release}:docs/operating/kubernetes.md").replace(f"{BASE}-production", BASE).replace(BASE, f"old/{BASE}")
    sh(f"mkdir old; {git} archive {release} node/deploy | tar -xC old; kubectl cordon {' '.join(HOSTS[1:])}")
    sh(block("Starting", page=page, image=OLD_IMAGE))
    wait_ready(3)
    sender = Sender()
    with sender.during("the new base over the last release"):
        sh(block("Backing up", page=page))
        # The new pods also take the names that the old certificates lack.
        sh(block("Adding a name").split(" &&\nkubectl exec")[0])
        sh(block("Updating").replace("-production", ""))
    assert images() == {"named:first"} and hosts() == [HOSTS[0]] * 3
    sender.connect("quorate-nodes")
    assert "snapshot 2 " in back_up()
    sh(f"kubectl uncordon {' '.join(HOSTS)}; {block('Updating')}")
    assert set(hosts()) == set(HOSTS)
    remove_cluster()
    sh(f"kubectl delete -k {BASE}/backup; kubectl delete pvc/quorate-backup")


def starting() -> Sender:
    *before, last = block("Starting").splitlines()
    assert len(before) < 5
    sh("\n".join(before).removesuffix(" &&"))
    for pod in range(3):
        wait_until("a waiting pod", lambda it=pod: succeeds(f"kubectl logs quorate-{it} | grep 'no other pod answers as a member'"))
    assert not succeeds("kubectl exec quorate-1 -- quorate pods found")
    sh(last)
    wait_ready(3)
    assert "nothing was changed" in sh(last)
    status = json.loads(quorate("status --json"))
    assert [node["memory_limit_bytes"] for node in status["nodes"]] == [640 << 20] * 3, status
    key = Path("secrets/pki/ca.key").read_text().splitlines()[1]
    for pod in range(3):
        search = f"grep -RqsF -e {key} /invitations /var/lib/influxdb; echo $?"
        assert sh(f"kubectl exec quorate-{pod} -- sh -c '{search}'") == "1\n"
    assert len(get("services -l app.kubernetes.io/name=quorate")["items"]) == 2
    sender = Sender()
    assert not sender.write()
    return sender


def updating(sender: Sender) -> None:
    """Changes the image, and the size of future volumes."""
    name_image("second")
    sh(f"sed -i s/10Gi/20Gi/ {BASE}/quorate.yaml; " + re.findall(r"`(kubectl .*=orphan)`", PAGE)[0])
    with sender.during("a rolling update"):
        sh(block("Updating"))
    assert images() == {"named:second"}
    assert not any(pod["status"]["containerStatuses"][0]["restartCount"] for pod in get(f"pods {NODES}")["items"])


def curing(sender: Sender) -> None:
    """No pod can start, and an update is the cure. Its first pod finds no majority."""
    sh("kubectl set image sts/quorate quorate=pause; kubectl delete pod quorate-0 quorate-1")
    wait_until("the broken pods", lambda: len(hosts()) == 3 and images() == {"pause"})
    sh(block("Updating").split("\n", 1)[1])
    sender.connect()


def draining(sender: Sender) -> None:
    _, drained, other = hosts()
    with sender.during("a drain"):
        sh(f"kubectl drain {drained} --timeout=5m")
        wait_until("a pod without a host", lambda: succeeds("kubectl get pod/quorate-1 -o json | grep 'topology spread constraints'"))
        assert "disruption budget" in sh(f"! kubectl drain {other} --timeout=8s 2>&1")
        assert "gave up" in sh(f"! ({block('Updating').replace('10m', '5s')}) 2>&1")
        sh(f"kubectl uncordon {drained} {other}")
        wait_ready(3)
    assert set(hosts()) == set(HOSTS)


def cutting_off(sender: Sender) -> None:
    address = get("pod/quorate-1")["status"]["podIP"]
    enter = [f"nsenter --net={space}" for space in Path("/run/netns").iterdir()]
    inside = next(words for words in enter if f" {address}/" in sh(f"{words} ip address"))
    sh(f"{inside} iptables -A INPUT -i eth0 -p udp ! --sport 53 -j DROP; {inside} iptables -A OUTPUT -o eth0 -p udp ! --dport 53 -j DROP")
    wait_until("the Service without that pod", lambda: f"{address}:8086" not in sh("iptables-save -t nat"))
    # Without this mark, the pod is like one that was cut off from its start.
    sh("kubectl exec quorate-1 -- rm /dev/shm/was-ready")
    assert not succeeds("kubectl wait --for=condition=Ready pod/quorate-1 --timeout=15s")
    for _ in range(18):
        sender.link.close()
        assert not sender.write()
    sh(f"{inside} iptables -F")


def naming(sender: Sender) -> None:
    def has_name(pod: int, name: str) -> bool:
        return succeeds(
            f"curl -f --cacert secrets/pki/ca.crt --connect-to ::{get(f'pod/quorate-{pod}')['status']['podIP']}: https://{name}:8086/ping"
        )

    assert not has_name(0, "metrics.example.org")
    with sender.during("a new name"):
        sh(block("Adding a name").replace("--san", "--san quorate-nodes.default.svc.other --san"))
    for pod in range(3):
        assert has_name(pod, "metrics.example.org") and has_name(pod, f"quorate-{pod}.quorate-nodes.default.svc.other")


def check_own_copy(sender: Sender) -> None:
    """Fails unless the first node has all points by itself."""
    wait_ready(3)
    quorate("status --wait replicated --members 3 --timeout 5m")
    own = {int(it) for it in re.findall(r"v=(\d+)i", quorate("export metrics --node quorate-0"))}
    assert sender.acknowledged <= own, len(sender.acknowledged - own)


def losing_a_volume(sender: Sender) -> None:
    volume = get("pvc/data-quorate-0")["spec"]["volumeName"]
    with sender.during("a lost volume"):
        sh(block("A lost volume"))
        wait_until("the pod", lambda: succeeds("kubectl wait --for=condition=Ready pod/quorate-0"))
        quorate("status --wait drained --timeout 5m")
    assert get("pvc/data-quorate-0")["spec"]["volumeName"] != volume
    check_own_copy(sender)


def check_alone(sender: Sender, service: str) -> None:
    """Fails unless the first pod, which has no majority, refuses logins through this Service, and lets a certificate read."""
    sender.connect(service, 503)
    assert sender.post("/query?db=metrics&consistency=one&q=SHOW+MEASUREMENTS", "")[0] == 503
    own = {int(it) for it in re.findall(r"v=(\d+)i", quorate("export metrics --consistency one"))}
    assert sender.acknowledged <= own, len(sender.acknowledged - own)


def starting_alone(sender: Sender) -> None:
    """The first pod loses its majority. It then starts while the others are down: with its data, and then without."""
    stop = "kubectl scale sts/quorate --replicas=0; kubectl wait --for=delete pods -l app.kubernetes.io/name=quorate --timeout=5m"
    sh("kubectl scale sts/quorate --replicas=1; kubectl wait --for=condition=Ready=false pod/quorate-0 --timeout=5m")
    check_alone(sender, "quorate-nodes")
    assert not succeeds("kubectl wait --for=condition=Ready pod/quorate-0 --timeout=15s")

    sh(f"{stop}; kubectl scale sts/quorate --replicas=1")
    wait_ready(1)
    check_alone(sender, "quorate")
    assert not succeeds("kubectl wait --for=condition=Ready=false pod/quorate-0 --timeout=25s")

    sh(f"{stop}; kubectl delete pvc/data-quorate-0; kubectl scale sts/quorate --replicas=1")
    wait_until("a waiting pod", lambda: succeeds("kubectl logs quorate-0 | grep 'no other pod answers as a member'"))
    refusal = sh("! kubectl exec quorate-0 -- timeout 40 quorate pods found 2>&1")
    assert "an unresponsive pod may hold an existing cluster's data" in refusal, refusal
    assert not sh("kubectl exec quorate-0 -- ls -A /var/lib/influxdb/quorate")
    state = get("pod/quorate-0")["status"]["containerStatuses"][0]
    assert not state["ready"] and not state["restartCount"], state
    sh("kubectl scale sts/quorate --replicas=3")
    check_own_copy(sender)
    sender.connect()


def growing(sender: Sender, suffix: str) -> None:
    with sender.during("growing to five pods"):
        sh(block("Growing"))
        wait_ready(5)
        quorate("status --wait replicated --timeout 5m")
        for pod in [3, 4]:
            wait_until("a moved shard", lambda it=pod: f"quorate-{it}{suffix}" in quorate("shard ls --json"))
    assert members() == ["quorate-0", "quorate-1", "quorate-2", f"quorate-3{suffix}", f"quorate-4{suffix}"], members()


def shrinking(sender: Sender, suffix: str) -> None:
    sh(f"cp secrets/invitations/quorate-3{suffix} left")
    assert administers("left")
    with sender.during("shrinking to three pods"):
        sh(re.sub(r"drain quorate-[34]", rf"\g<0>{suffix}", block("Shrinking")))
    assert members() == ["quorate-0", "quorate-1", "quorate-2"] and len(get(f"pvc {NODES}")["items"]) == 3
    assert not administers("left") and len(get("secret/quorate-invitations")["data"]) == 4
    check_own_copy(sender)


def scaling(sender: Sender) -> None:
    for suffix in ["", ".2"]:
        growing(sender, suffix)
        shrinking(sender, suffix)


def back_up() -> str:
    """Runs the CronJob, and returns its log."""
    sh(f"kubectl delete job/first-backup --ignore-not-found --cascade=foreground; {block('Backing up')}")
    assert images("-l job-name=first-backup") == images()
    return sh("kubectl logs job/first-backup")


def start_with_job(password: str) -> None:
    """Starts a cluster without a database, which the Job founds."""
    sh(f"sed -i /INFLUXDB_DB/d {BASE}/quorate.yaml")
    sh(block("Starting").split("until ")[0].replace("=secret ", f"={password} ") + block("Argo CD and Flux"))
    wait_ready(3)


def restore(sender: Sender) -> None:
    """Restores the last directory of backups."""
    last = re.findall(r"^/backup/\S+", sh(block("Restoring")), re.M)[-1]
    sh(block("Restoring", 1).replace("/backup/quorate", last))
    sender.connect()


def restoring(sender: Sender) -> None:
    token = max(quorate("token create kept --all-databases --role read").split(), key=len)
    back_up()
    sh(f"kubectl delete -k {BASE}/backup")
    remove_cluster()
    start_with_job("secret")
    restore(sender)
    assert status_with(sender, token) == 200
    assert "its backups go to quorate-2" in back_up()
    assert "snapshot 2 " in back_up()


def compromised(sender: Sender) -> None:
    token = max(quorate("token create intruder --all-databases --role admin").split(), key=len)
    back_up()
    sender.connect()
    assert status_with(sender, token) == 200 and not sender.write()
    old_login = sender.login
    sh(block("A compromised pod"))
    start_with_job("another")
    sh(re.findall(r"`(kubectl .* scratch)`", PAGE)[0])
    restore(sender)
    assert status_with(sender, token) == 401 and sender.post("/query?q=SHOW+DATABASES", "", old_login)[0] == 401
    for name in ["admin", "quorate-1"]:
        assert administers(f"secrets/invitations/{name}") and not administers(f"secrets-compromised/invitations/{name}")


def scraping(_: Sender) -> None:
    token = max(sh(block("Prometheus")).split(), key=len)
    Path("prometheus.yml").write_text(block("Prometheus", 1).replace("TOKEN", token).replace("/etc/quorate", "secrets/pki"))
    start("prometheus", "--config.file prometheus.yml --storage.tsdb.path prometheus")
    healthy = "curl -s 127.0.0.1:9090/api/v1/query -d 'query=sum(quorate_node_healthy{job=\"quorate\"})' | grep '\"3\"'"
    wait_until("the scrapes of three nodes", lambda: succeeds(healthy))


PARTS = [updating, curing, draining, cutting_off, naming, losing_a_volume, starting_alone, scaling, restoring, compromised, scraping]


def main() -> None:
    names = ["upgrading", *(part.__name__ for part in PARTS)]
    wanted = set(sys.argv[2:] or names)
    if len(sys.argv) < 2 or os.geteuid() or not wanted <= set(names):
        sys.exit(f"usage, as root: tests/e2e/kubernetes/check.py PROGRAM [PART...]\nparts: {' '.join(names)}")
    if "KUBERNETES_WORK" not in os.environ:
        for image, program in {OLD_IMAGE: os.environ.get("QUORATE_OLD", ""), IMAGE: sys.argv[1]}.items():
            sh(f"{ROOT}/tests/e2e/docker/image {Path(program).resolve()} {image}")
        sh(f"docker build --quiet --tag {PAUSE} -", 'FROM quorate-test-base\nENTRYPOINT ["sleep", "infinity"]\n')
    isolate()
    sh(f"mkdir node; cp -a {ROOT}/node/deploy node")
    name_image("first")
    for directory in ["-production", "/found", "/backup", "/restore"]:
        assert "image: named:first" in sh(f"kubectl kustomize {BASE}{directory}")
    start_kubernetes({"quorate:latest": OLD_IMAGE, "named:first": IMAGE, "named:second": IMAGE, "pause:latest": PAUSE})
    try:
        if "upgrading" in wanted:
            upgrading()
            print("passed: upgrading", flush=True)
        sender = starting()
        print("passed: starting", flush=True)
        for part in PARTS:
            if part.__name__ in wanted:
                part(sender)
                wait_ready(3)
                sender.check()
                print(f"passed: {part.__name__}", flush=True)
    except Exception:
        print(sh("kubectl get pods,pvc; for it in $(kubectl get pods -o name); do kubectl logs --prefix --tail 60 $it || true; done"))
        raise


if __name__ == "__main__":
    main()
