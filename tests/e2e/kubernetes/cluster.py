"""A real Kubernetes of three hosts: etcd, the control plane, three kubelets with a containerd each, kube-proxy and CoreDNS.

The hosts share one bridge and one disk, so a volume can follow its pod, as in a cloud.

Invariant: all of it runs in namespaces of its own, so it changes no firewall rule, mount or kernel setting of the machine or of Docker,
and all its processes end with the check. Its cgroups and its directory are removed afterwards.
"""

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
TOOLS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "kubernetes/bin"
ADDRESS, PODS, SERVICES = "10.244.0.1", "10.244.0.0/24", "10.96.0.0/24"
HOSTS = ["host-a", "host-b", "host-c"]
CGROUPS = Path("/sys/fs/cgroup")
# The kubelet insists on these values, which hold for the whole machine. It gets to see files that have them.
KERNEL = {"vm/overcommit_memory": 1, "vm/panic_on_oom": 0, "kernel/panic": 10, "kernel/panic_on_oops": 1}
KERNEL |= {"kernel/keys/root_maxkeys": 1_000_000, "kernel/keys/root_maxbytes": 25_000_000}


def sh(script: str, text: str = "", seconds: float = 900) -> str:
    """The output of a script that must succeed."""
    ended = subprocess.run(["bash", "-eo", "pipefail", "-c", script], input=text, capture_output=True, text=True, timeout=seconds)
    assert ended.returncode == 0, f"{script}\n{ended.stdout}{ended.stderr}"
    return ended.stdout


def succeeds(script: str) -> bool:
    """Whether a script succeeds."""
    return subprocess.run(["bash", "-c", script], stdin=subprocess.DEVNULL, capture_output=True, timeout=900).returncode == 0


def get(what: str) -> dict[str, Any]:
    """An object of Kubernetes, or a list of them."""
    return json.loads(sh(f"kubectl get {what} -o json"))


def wait_until(what: str, holds: Callable[[], object], seconds: float = 300) -> None:
    """Fails if a condition does not come true in time."""
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(2)


def start(name: str, flags: str) -> subprocess.Popen[bytes]:
    """Starts a program, whose output goes to NAME.log."""
    with Path(f"{name}.log").open("ab") as log:
        return subprocess.Popen([name, *flags.split()], stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def write(name: str, value: object) -> None:
    """Writes a file of settings. JSON is YAML too."""
    Path(name).write_text(json.dumps(value))


def isolate() -> None:
    """Runs the calling script again in new namespaces and a new directory, and returns only there. KEEP=1 keeps that directory."""
    if "KUBERNETES_WORK" in os.environ:
        os.chdir(os.environ["KUBERNETES_WORK"])
        return
    work = Path(tempfile.mkdtemp(prefix="quorate-k8s-"))
    work.chmod(0o755)
    hierarchies = [CGROUPS] if (CGROUPS / "cgroup.controllers").exists() else [it for it in CGROUPS.iterdir() if not it.is_symlink()]
    variables = {"KUBERNETES_WORK": str(work), "KUBECONFIG": f"{work}/kubeconfig", "KUBECACHEDIR": f"{work}/cache"}
    variables |= {"PATH": f"{TOOLS}:{os.environ['PATH']}:/usr/sbin", "no_proxy": "*", "NO_PROXY": "*"}
    # The shell is the first process, and reaps those that containerd leaves to it.
    words = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child", "bash", "-c", '"$@"; exit', "-"]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        for hierarchy in hierarchies:
            for host in HOSTS:
                (hierarchy / work.name / host).mkdir(parents=True)
            if hierarchy == CGROUPS:
                sh(f"cd {hierarchy / work.name}; sed -E 's/[^ ]+/+&/g' cgroup.controllers > cgroup.subtree_control")
        sys.exit(subprocess.run([*words, sys.executable, "-B", *sys.argv], env=os.environ | variables).returncode)
    finally:
        for hierarchy in hierarchies:
            group = hierarchy / work.name
            wait_until(f"the end of {group}", lambda it=group: succeeds(f"! [ -e {it} ] || find {it} -type d -delete"), 60)
        if os.environ.get("KEEP"):
            print(f"the logs are in {work}")
        else:
            shutil.rmtree(work)


def prepare_host(work: Path) -> None:
    """Gives the namespaces their mounts and their network. Only Docker's socket leads out of them."""
    sh("touch docker.sock; mount --bind /run/docker.sock docker.sock; hostname host")
    os.environ["DOCKER_HOST"] = f"unix://{work}/docker.sock"
    sh("for it in /run /var/lib /var/log; do mount -t tmpfs tmpfs $it; done; mount --make-rshared /")
    files = {f"/proc/sys/{name}": f"{value}\n" for name, value in KERNEL.items()}
    files["/etc/hosts"] = f"127.0.0.1 localhost\n{ADDRESS} host {' '.join(HOSTS)}\n"
    files[os.path.realpath("/etc/resolv.conf")] = f"nameserver {ADDRESS}\nsearch cluster.local\noptions ndots:5\n"
    for number, (path, text) in enumerate(files.items()):
        sh(f"cat > /run/{number}; [ -e {path} ] || install -D /dev/null {path}; mount --bind /run/{number} {path}", text)
    links = ["link set lo up", "link add cni0 address 02:00:00:00:00:01 type bridge", "link set cni0 up"]
    sh("ip -batch -", "\n".join([*links, f"addr add {ADDRESS}/24 dev cni0", "route add default dev cni0"]))


def start_control_plane() -> None:
    """Starts etcd, the API server, the controllers and the scheduler, which all act as one admin."""
    token = secrets.token_hex(16)
    Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    server = {"server": f"https://{ADDRESS}:6443", "insecure-skip-tls-verify": True}
    lists = {"cluster": server, "user": {"token": token}, "context": {"cluster": "it", "user": "it"}}
    write("kubeconfig", {"current-context": "it"} | {f"{kind}s": [{"name": "it", kind: value}] for kind, value in lists.items()})
    sh("openssl ecparam -genkey -name prime256v1 -noout -out accounts.key")
    start("etcd", "--data-dir /run/etcd")
    start(
        "kube-apiserver",
        f"""--etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS} --cert-dir certs --token-auth-file tokens.csv
        --service-cluster-ip-range {SERVICES} --service-account-issuer https://kubernetes.default.svc
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key""",
    )
    wait_until("the API server", lambda: succeeds("kubectl get --raw /readyz"))
    common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    start("kube-controller-manager", f"{common} --service-account-private-key-file accounts.key --flex-volume-plugin-dir plugins")
    start("kube-scheduler", common)


def start_host(work: Path, host: str, images: dict[str, str]) -> None:
    """Starts a kubelet, and its containerd with these images of Docker under new names."""
    socket = f"/run/{host}/containerd.sock"
    # Without CAP_SYS_RESOURCE, no process can lower its score for the kernel's OOM killer.
    Path(f"{host}.toml").write_text(f"""
        version = 2
        root = "{work}/{host}"
        state = "/run/{host}"
        grpc = {{ address = "{socket}" }}
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "docker.io/library/pause:latest"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{work}/cni" }}
    """)
    start("containerd", f"--config {host}.toml")
    ctr = f"ctr --address {socket} --namespace k8s.io"
    wait_until("containerd", lambda: succeeds(f"{ctr} version"))
    sh(f"{ctr} images import images.tar")
    for name, image in images.items():
        sh(f"{ctr} images tag docker.io/library/{image}:latest docker.io/library/{name}")
    kubelet: dict[str, Any] = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"}
    kubelet |= {"authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}}, "authorization": {"mode": "AlwaysAllow"}}
    kubelet |= {"protectKernelDefaults": True, "failSwapOn": False, "volumePluginDir": f"{work}/plugins"}
    kubelet |= {"oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()), "clusterDNS": [ADDRESS], "clusterDomain": "cluster.local"}
    kubelet |= {"evictionHard": {"nodefs.available": "1Gi"}, "imageGCHighThresholdPercent": 100, "resolvConf": ""}
    kubelet |= {"cgroupRoot": f"/{work.name}/{host}", "containerRuntimeEndpoint": f"unix://{socket}", "podLogsDir": f"/var/log/{host}"}
    kubelet |= {"port": 10260 + HOSTS.index(host), "healthzPort": 0}
    write(f"{host}.json", kubelet)
    own = f"--hostname-override {host} --root-dir /var/lib/{host} --cert-dir /var/lib/{host}/pki"
    start("kubelet", f"--config {host}.json --kubeconfig kubeconfig --node-ip {ADDRESS} {own}")


def start_hosts(work: Path, images: dict[str, str]) -> None:
    """Starts the hosts, and kube-proxy and CoreDNS for all of them."""
    Path("cni").mkdir()
    bridge = {"type": "bridge", "bridge": "cni0", "isDefaultGateway": True, "hairpinMode": True}
    bridge["ipam"] = {"type": "host-local", "subnet": PODS}
    write("cni/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]})
    sh(f"docker save --output images.tar {' '.join(set(images.values()))}")
    for host in HOSTS:
        start_host(work, host, images)
    start("kube-proxy", f"--kubeconfig kubeconfig --hostname-override {HOSTS[0]} --cluster-cidr {PODS} --conntrack-max-per-core 0")
    # Answers are cached for 30 s, as in many clusters, so a pod's name leads to its old address for a while.
    Path("Corefile").write_text(".:53 {\nkubernetes cluster.local {\nkubeconfig kubeconfig it\nttl 30\n}\ncache 30\n}\n")
    start("coredns", "-conf Corefile")
    ready = f"kubectl wait --for=condition=Ready node {' '.join(HOSTS)} && kubectl get serviceaccount default"
    wait_until("the hosts", lambda: succeeds(ready))


def offer_volumes(work: Path, count: int) -> None:
    """Makes a default storage class of local volumes that root owns, each of which is used once."""
    default = {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    items = [
        {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": default, "provisioner": "kubernetes.io/no-provisioner"}
    ]
    here = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
    for name in (f"volume-{number}" for number in range(count)):
        (work / name).mkdir()
        spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local"}
        spec |= {"local": {"path": str(work / name)}, "nodeAffinity": {"required": here}}
        items.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
    sh("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


def start_kubernetes(images: dict[str, str]) -> None:
    """Starts all of it in the namespaces of `isolate`. The images must include `pause:latest`."""
    work = Path.cwd()
    prepare_host(work)
    start_control_plane()
    start_hosts(work, images)
    offer_volumes(work, 32)
    sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
