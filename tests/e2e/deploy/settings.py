"""Installs the manual's settings for ufw, the kernel, nginx, Prometheus, Telegraf and the listeners, and uses them.

Invariant: each text is read from its page. Only `TOKEN` is replaced, and the paths below /etc that belong to a host.
"""

import os
import re
import tomllib
import unittest
from functools import partial
from pathlib import Path

from hosts import Host, main, wait_until
from manual import blocks, inline

NETWORK, LISTENERS = "docs/operating/network.md", "docs/using/listeners.md"
NGINX = """
daemon off; master_process off; user root; pid nginx.pid; error_log stderr; events {{}}
http {{
  access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  server {{ listen 127.0.0.1:8001; location / {{ proxy_pass http://127.0.0.1:8086; {line}; }} }}
  server {{ listen 127.0.0.1:8002; location / {{ proxy_pass http://127.0.0.1:8086; proxy_http_version 1.0; }} }}
}}
"""
# What collectd sends for the load of the host `web1`: the host, a time, the plugin, the type, and three floats.
COLLECTD = b"\0\0\0\x09web1\0\0\1\0\x0c\0\0\0\0\x65\0\0\0\0\2\0\x09load\0\0\4\0\x09load\0\0\6\0\x21\0\3\1\1\1" + b"\0\0\0\0\0\0\xf8\x3f" * 3


def start_node(host: Host, settings: str) -> dict[str, str]:
    """Starts a cluster of one node, and returns the variables with which commands reach it."""
    host.run("quorate certs ca --dir pki; quorate certs node --dir pki --name n1; quorate certs client --dir pki --name ops --role admin")
    (host.home / "node.toml").write_text(settings)
    host.start(["quorate", "node", "--config", "node.toml", "--certs", "pki/n1", "--bootstrap"])
    variables = {"QUORATE_CONNECT": "127.0.0.1:7100", "QUORATE_CERTS": "pki/ops"}
    wait_until("the node", lambda: host.succeeds("quorate status --wait healthy", **variables))
    return variables


def ufw(host: Host, script: str) -> None:
    """Runs commands of ufw with an /etc/ufw that belongs to the host. Each script has a mount namespace of its own."""
    host.run(f"cp -r /etc/ufw .; mount --bind ufw /etc/ufw; {script}")


def send_as_telegraf(host: Host, output: dict, **variables: str) -> None:
    """No package has Telegraf, so curl makes its two requests to each URL with the values of its settings."""
    database = output["database"]
    curl = "curl -fsS" + (f" --cacert {output['tls_ca']}" if "tls_ca" in output else "")
    curl += f" -u {output['username']}:{output['password']}" if "username" in output else ""
    for at, url in enumerate(output["urls"]):
        create = f"{curl} {url}/query --data-urlencode 'q=CREATE DATABASE {database}'"
        wait_until(url, partial(host.succeeds, f"{create}; {curl} {url}/write?db={database} -d 'm v=1 {at}'"))
    assert host.run(f"quorate export {database}", **variables).count("\n") == len(output["urls"])


class Settings(unittest.TestCase):
    def test_a_cluster_behind_ufw(self) -> None:
        hosts = n1, n2, n3, n4 = [Host(self, name) for name in ["n1", "n2", "n3", "n4"]]
        rule = inline(NETWORK, "Ports", "ufw allow")
        for host in hosts[:3]:
            ufw(host, f"{rule}; ufw allow 8086/tcp; ufw --force enable")
        token = re.findall(r"token +(\S+)", n1.run("quorate init --advertise 10.0.0.1"))[0]
        for host in [n2, n3]:
            (host.home / "invite").write_text(n1.run(f"quorate invite {host.name} --advertise {host.address}"))
            host.run("quorate join invite")
        telegraf = blocks("docs/operating/failover.md", "Telegraf", "toml")[0].replace("TOKEN", token)
        send_as_telegraf(n1, tomllib.loads(telegraf.replace("/etc/quorate-ca.crt", f"{n1.dir}/certs/ca.crt"))["outputs"]["influxdb"][0])

        # A gateway on another host reaches the nodes. A client from another network does not.
        invite, gateway = (
            it.split("#")[0] for it in blocks("docs/operating/failover.md", "A gateway beside the program", "sh")[0].splitlines()
        )
        n1.run(f"{invite}; cp n4.invite {n4.home}")
        n4.start(gateway.split())
        read = f"curl -fsS -H 'Authorization: Token {token}' 127.0.0.1:8086/query?db=metrics -d 'q=SELECT count(v) FROM m'"
        wait_until("a read through the gateway", lambda: ",3]]" in n4.attempt(read).stdout)
        n4.kill()
        ask = "quorate db ls --invite n4.invite --connect 10.0.0.3:7100"
        wait_until("an answer", lambda: n4.succeeds(ask))
        n3.run("ip route add 10.0.1.0/24 dev eth0")
        n4.run("ip addr add 10.0.1.4/32 dev eth0; ip route add 10.0.0.3 dev eth0 src 10.0.1.4")
        self.assertIn("cannot reach n3", " ".join(n4.run("quorate status --invite n4.invite").split()))

    def test_the_files_of_senders_and_proxies(self) -> None:
        host = Host(self, "n1")
        listeners = [blocks(LISTENERS, heading, "toml")[0] for heading in ["Line protocol over UDP", "Graphite", "collectd"]]
        own = 'gateway = "127.0.0.1:8086"\n[gateway_settings]\n' + "".join(listeners) + "query.max_rows = 30000\n"
        admin = start_node(host, blocks("docs/operating/memory.md", "Memory", "toml")[0] + own)
        host.run("for name in proxmox graphite collectd prometheus rows; do quorate db create $name; done", **admin)
        self.assertIn(f'"memory_limit_bytes":{4 << 30}', host.run("quorate status --json", **admin))
        send_as_telegraf(host, tomllib.loads(blocks("docs/using/http.md", "Telegraf", "toml")[0])["outputs"]["influxdb"][0], **admin)
        self.use_listeners(host, admin)
        self.use_nginx(host, admin)
        self.use_prometheus(host, admin)

    def use_listeners(self, host: Host, admin: dict[str, str]) -> None:
        def is_stored(database: str, address: str, packet: bytes, point: str) -> bool:
            (host.home / "packet").write_bytes(packet)
            return point in host.run(f"bash -c 'cat packet > /dev/{address}'; sleep 1; quorate export {database}", **admin)

        line, point = (inline(LISTENERS, "Graphite", it) for it in ["servers.", "cpu,"])
        for case in [
            ("proxmox", "udp/10.0.0.1/8089", b"m v=1 1\n", "m v=1 1"),
            ("graphite", "tcp/10.0.0.1/2003", f"{line}\n".encode(), point),
            ("collectd", "udp/10.0.0.1/25826", COLLECTD, "load_midterm,host=web1,type=load value=1.5"),
        ]:
            wait_until(case[-1], partial(is_stored, *case))

    def use_nginx(self, host: Host, admin: dict[str, str]) -> None:
        """An answer that breaks after its status was sent looks broken through nginx, and without the page's line it does not."""
        host.run("seq 40000 | sed 's/.*/m v=1000000.5 &/' | quorate write rows", **admin)
        (host.home / "nginx.conf").write_text(NGINX.format(line=inline("docs/reference/http-reference.md", "Large answers", "proxy_")))
        host.start(["nginx", "-p", str(host.home), "-e", "stderr", "-c", "nginx.conf"])
        query = "curl -fs -o answer '127.0.0.1:{}/query?db=rows&chunked=true' -d 'q=SELECT v FROM m'"
        wait_until("the broken answer", lambda: host.attempt(query.format(8001)).returncode == 18)
        wait_until("the answer that looks complete", lambda: host.succeeds(query.format(8002)))

    def use_prometheus(self, host: Host, admin: dict[str, str]) -> None:
        """One Prometheus writes what it scrapes, and one without data reads it. Both have the line for the token in use."""
        token = host.run("quorate token create prometheus --database prometheus --role read --role write", **admin).strip()
        scrapes = "scrape_configs: [{ job_name: own, scrape_interval: 2s, static_configs: [{ targets: ['127.0.0.1:9001'] }] }]\n"
        files = {
            9001: blocks("docs/using/http.md", "Prometheus", "yaml")[0] + scrapes,
            9002: blocks("docs/using/remote-read.md", "PromQL through remote read", "yaml")[0],
        }
        for port, text in files.items():
            (host.home / f"{port}.yml").write_text(text.replace("# authorization", "authorization").replace("TOKEN", token))
            host.start(["prometheus", f"--config.file={port}.yml", f"--storage.tsdb.path={port}", f"--web.listen-address=127.0.0.1:{port}"])
        wait_until("the samples", lambda: '"job":"own"' in host.attempt("sleep 1; curl -s 127.0.0.1:9002/api/v1/query?query=up").stdout)

    def test_the_page_of_an_open_gateway_behind_nginx(self) -> None:
        """The refusal names the manual's line. With that line the gateway's own page can read, and other pages cannot."""
        host = Host(self, "n1")
        admin = start_node(host, 'gateway = "127.0.0.1:8086"\n[gateway_settings]\nopen = true\nallowed_hosts = ["metrics.lan"]\n')
        host.run("quorate db create rows; echo 'm v=42.5 1' | quorate write rows", **admin)
        line = inline("docs/operating/access.md", "Browsers without a token", "proxy_set_header")
        (host.home / "nginx.conf").write_text(NGINX.format(line=line))
        host.start(["nginx", "-p", str(host.home), "-e", "stderr", "-c", "nginx.conf"])

        def query(address: str, page: str) -> str:
            browser = f"curl -s --resolve {address}:127.0.0.1 -A Mozilla/5.0 -H 'Origin: http://{page}' -e http://{page}/"
            return host.attempt(f"{browser} 'http://{address}/query?db=rows' -d 'q=SELECT v FROM m'").stdout

        wait_until("the page's query", lambda: "42.5" in query("metrics.lan:8001", "metrics.lan:8001"))
        self.assertIn(line, query("metrics.lan:8002", "metrics.lan:8002"))
        for page in ["other.lan:8001", "metrics.lan:3000"]:
            self.assertIn("authorization failed", query("metrics.lan:8001", page))
        self.assertIn("authorization failed", query("other.lan:8001", "other.lan:8001"))

    def test_the_limits_of_socket_buffers(self) -> None:
        """These limits hold for the whole machine, so sysctl writes to a copy of the kernel's names."""
        host = Host(self, "n1")
        defaults = host.run("quorate node --print-config --all")
        node, listener = (int(re.findall(rf"\b{name} = (\d+)", defaults)[0]) for name in ["socket_buffer", "udp_read_buffer_bytes"])
        (host.home / "quorate.conf").write_text(blocks(NETWORK, "Socket buffers", "ini")[0])
        copy = "mount -t tmpfs tmpfs /proc/sys/net; mkdir /proc/sys/net/core; (cd /proc/sys/net/core; touch $CORE_SETTINGS)"

        def limits(script: str, *names: str) -> list[int]:
            said = host.run(
                f"{copy}; {{ {script}\n}} > /dev/null; cd /proc/sys/net/core; cat {' '.join(names)}",
                CORE_SETTINGS=os.environ["CORE_SETTINGS"],
            )
            return [*map(int, said.split())]

        self.assertEqual(limits("sysctl --load quorate.conf", "rmem_max", "wmem_max"), [node, node])
        self.assertEqual(limits(blocks(LISTENERS, "What is not stored", "sh")[0], "rmem_max"), [listener])


if __name__ == "__main__":
    # Older kernels show these names only in the first network namespace.
    os.environ.setdefault("CORE_SETTINGS", " ".join(it.name for it in Path("/proc/sys/net/core").iterdir()))
    main()
