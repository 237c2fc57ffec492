#!/usr/bin/env python3
"""Follows docs/operating/kubernetes.md on a real Kubernetes, while a sender writes at quorum through the Service.

Usage, as root and after `install`: check.py PROGRAM

Invariants: the commands and Prometheus's job come from the page, and the manifests from the repository. Only the image's name, a token,
a path and the names of returned nodes are replaced. After each step, every acknowledged point must be readable.
"""

import base64
import http.client
import itertools
import json
import os
import re
import ssl
import sys
import threading
import time
import urllib.parse
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cluster import ROOT, isolate, sh, start, start_kubernetes, succeeds, wait_until

PAGE = (ROOT / "docs/operating/kubernetes.md").read_text()
IMAGE, PAUSE = "quorate-test-kubernetes", "quorate-test-pause"
DAY = 86_400
BEGUN = int(time.time())


def block(heading: str, language: str = "sh") -> str:
    """The block of code under a heading of the page."""
    code = re.findall(rf"^## {heading}\n.*?```{language}\n(.*?)```", PAGE, re.M | re.S)[0]
    return code.replace(" quorate pods invite ", f" {IMAGE} pods invite ")


def get(what: str) -> dict[str, Any]:
    """An object of Kubernetes, or a list of them."""
    return json.loads(sh(f"kubectl get {what} -o json"))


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


class Sender:
    """Writes numbered points as Telegraf does: over one connection, to the Service's name, and with the Secret's password and CA."""

    def __init__(self) -> None:
        secret = {key: base64.b64decode(value).decode() for key, value in get("secret/quorate")["data"].items()}
        self.login = {"Authorization": "Basic " + base64.b64encode(f"admin:{secret['password']}".encode()).decode()}
        trust = ssl.create_default_context(cadata=secret["ca.crt"])
        self.link = http.client.HTTPSConnection("quorate.default.svc", 8086, context=trust, timeout=30)
        self.batches, self.acknowledged = itertools.count(), set[int]()

    def post(self, path: str, body: str, headers: dict[str, str] | None = None) -> tuple[int, str]:
        """Sends one request. A broken connection has the status 0."""
        try:
            self.link.request("POST", path, body, self.login if headers is None else headers)
            answer = self.link.getresponse()
            return answer.status, answer.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self.link.close()
            return 0, repr(error)

    def write(self) -> list[tuple[int, str]]:
        """Writes a batch over six weeks, so that there are several shards. It retries once and at once, and returns the failures."""
        batch, failures = next(self.batches), []
        numbers = range(batch * 6, batch * 6 + 6)
        lines = "\n".join(f"m,week={it % 6} v={it}i {BEGUN - it % 6 * 7 * DAY - batch}" for it in numbers)
        while len(failures) < 2:
            answer = self.post("/write?db=metrics&precision=s&consistency=quorum", lines)
            if answer[0] == 204:
                self.acknowledged.update(numbers)
                break
            failures.append(answer)
        return failures

    def read(self, level: str = "quorum") -> set[int]:
        """The numbers that the cluster has."""
        self.link.close()
        status, text = self.post(f"/query?db=metrics&consistency={level}&q={urllib.parse.quote('SELECT v FROM m')}", "")
        assert status == 200 and '"error"' not in text, text
        return {value for _, value in json.loads(text)["results"][0]["series"][0]["values"]}

    def check(self) -> None:
        """Fails if an acknowledged point is missing."""
        lost = self.acknowledged - self.read()
        assert not lost, f"{len(lost)} acknowledged points are lost"

    @contextmanager
    def during(self, step: str) -> Iterator[None]:
        """Writes up to ten batches a second during a step. None may fail twice."""
        results, ended, begun = list[list[tuple[int, str]]](), threading.Event(), time.monotonic()

        def keep_writing() -> None:
            while not ended.wait(0.1):
                results.append(self.write())

        thread = threading.Thread(target=keep_writing, daemon=True)
        thread.start()
        yield
        ended.set()
        thread.join()
        retried = [it for it in results if it]
        print(f"{step}: {len(results)} writes in {time.monotonic() - begun:.0f} s, {len(retried)} retried {retried}", flush=True)
        assert results and all(len(it) < 2 for it in retried)
        self.check()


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
    sender = Sender()
    wait_until("the Service", lambda: sender.post("/write?db=metrics", "m v=1i", {})[0] == 401)
    return sender


def updating(sender: Sender) -> None:
    def pods() -> set[str]:
        return {pod["metadata"]["uid"] for pod in get("pods")["items"]}

    before = pods()
    with sender.during("a rolling update"):
        sh(block("Updating"))
    assert not before & pods()
    assert not any(pod["status"]["containerStatuses"][0]["restartCount"] for pod in get("pods")["items"])


def evicting(sender: Sender) -> None:
    def evict(pod: str) -> str:
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        return sh(f"kubectl create --raw /api/v1/namespaces/default/pods/{pod}/eviction -f - 2>&1 || true", eviction)

    wait_until("the budget", lambda: get("pdb/quorate")["status"]["disruptionsAllowed"] == 1)
    with sender.during("two evictions"):
        assert "Success" in evict("quorate-1")
        assert "disruption budget" in evict("quorate-2")
        wait_until("the second eviction", lambda: "Success" in evict("quorate-2"))
        wait_until("its end", lambda: get("sts/quorate")["status"]["readyReplicas"] < 3)
        wait_ready(3)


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


def starting_alone(sender: Sender) -> None:
    """The first pod starts while the others are down: with its data, and then without."""
    stop = "kubectl scale sts/quorate --replicas=0; kubectl wait --for=delete pods -l app.kubernetes.io/name=quorate --timeout=5m"
    sh(f"{stop}; kubectl scale sts/quorate --replicas=1")
    wait_ready(1)
    wait_until("the Service", lambda: sender.post("/ping", "")[0])
    assert sender.acknowledged <= sender.read("one")

    sh(f"{stop}; kubectl delete pvc/data-quorate-0; kubectl scale sts/quorate --replicas=1")
    wait_until("a waiting pod", lambda: succeeds("kubectl logs quorate-0 | grep 'no other pod answers as a member'"))
    refusal = sh("! kubectl exec quorate-0 -- timeout 40 quorate pods found 2>&1")
    assert "a silent pod may have the data" in refusal, refusal
    assert not sh("kubectl exec quorate-0 -- ls -A /var/lib/influxdb/quorate")
    state = get("pod/quorate-0")["status"]["containerStatuses"][0]
    assert not state["ready"] and not state["restartCount"], state
    sh("kubectl scale sts/quorate --replicas=3")
    check_own_copy(sender)
    sender.check()
    print("the first pod alone: it serves with its data, and founds nothing without", flush=True)


def growing(sender: Sender, suffix: str) -> None:
    with sender.during("growing to five pods"):
        sh(block("Growing"))
        wait_ready(5)
        quorate("status --wait replicated --timeout 5m")
        for pod in [3, 4]:
            wait_until("a moved shard", lambda it=pod: f"quorate-{it}{suffix}" in quorate("shard ls --json"))
    assert members() == ["quorate-0", "quorate-1", "quorate-2", f"quorate-3{suffix}", f"quorate-4{suffix}"], members()


def shrinking(sender: Sender) -> None:
    with sender.during("shrinking to three pods"):
        sh(block("Shrinking"))
    assert members() == ["quorate-0", "quorate-1", "quorate-2"] and len(get("pvc")["items"]) == 3
    check_own_copy(sender)


def backing_up(sender: Sender) -> None:
    sh(block("Backing up"))
    job = json.loads(sh("kubectl create job restore --from=cronjob/quorate-backup --dry-run=client -o json"))
    job["spec"]["template"]["spec"]["containers"][0]["command"][-1] = "quorate restore /backup/quorate --database metrics --as restored"
    sh("kubectl create -f -; kubectl wait --for=condition=complete job/restore --timeout=5m", json.dumps(job))
    assert sorted(quorate("export restored").splitlines()) == sorted(quorate("export metrics").splitlines())
    print(f"a backup: all {len(sender.acknowledged)} points are restored", flush=True)


def scraping() -> None:
    token = max(sh(block("Prometheus")).split(), key=len)
    Path("prometheus.yml").write_text(block("Prometheus", "yaml").replace("TOKEN", token).replace("/etc/quorate", "secrets/pki"))
    start("prometheus", "--config.file prometheus.yml --storage.tsdb.path prometheus")
    healthy = "curl -s 127.0.0.1:9090/api/v1/query -d 'query=sum(quorate_node_healthy{job=\"quorate\"})' | grep '\"5\"'"
    wait_until("the scrapes of five nodes", lambda: succeeds(healthy))
    print("Prometheus scrapes five healthy nodes", flush=True)


def main() -> None:
    if len(sys.argv) != 2 or os.geteuid():
        sys.exit("usage, as root: tests/kubernetes/check.py PROGRAM")
    if "KUBERNETES_WORK" not in os.environ:
        sh(f"{ROOT}/tests/docker/image {Path(sys.argv[1]).resolve()} {IMAGE}")
        sh(f"docker build --quiet --tag {PAUSE} -", 'FROM quorate-test-base\nENTRYPOINT ["sleep", "infinity"]\n')
    isolate()
    Path("node").symlink_to(ROOT / "node")
    start_kubernetes({"quorate": IMAGE, "pause": PAUSE})
    try:
        sender = starting()
        print("three pods serve with TLS and a password", flush=True)
        for step in [updating, evicting, losing_a_volume, starting_alone]:
            step(sender)
        growing(sender, "")
        shrinking(sender)
        growing(sender, ".2")
        backing_up(sender)
        scraping()
    except Exception:
        print(sh("kubectl get pods,pvc; for it in $(kubectl get pods -o name); do kubectl logs --prefix --tail 60 $it || true; done"))
        raise


if __name__ == "__main__":
    main()
