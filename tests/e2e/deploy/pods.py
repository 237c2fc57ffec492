"""Runs the pods' command on hosts with the names of pods. `tests/e2e/kubernetes` does the same on a real Kubernetes, but takes much longer.

Invariant: there is never a second cluster, and whatever was written at quorum stays.
"""

import json
import shutil
import subprocess
import unittest
from pathlib import Path

from hosts import ROOT, Host, main, wait_until
from starts import stop

VARIABLES = {"INFLUXDB_DB": "d", "INFLUXDB_ADMIN_USER": "admin", "INFLUXDB_ADMIN_PASSWORD": "p"}
INVITE = "quorate pods invite /run/secrets --namespace test"
INVITATIONS = "--invitations /run/secrets/invitations"
FOUND = f"quorate pods found {INVITATIONS}"


class Pod(Host):
    """A host that has the name and the address of a pod."""

    def __init__(self, test: unittest.TestCase, number: int) -> None:
        super().__init__(test, f"n{number + 1}")
        self.pod = f"db-{number}"
        self.env["POD_NAMESPACE"] = "test"
        with Path("/etc/hosts").open("a") as hosts:
            hosts.write(f"{self.address} {self.pod}.db-nodes.test.svc\n")

    def named(self, command: str) -> str:
        """A script that runs a command under the pod's name."""
        return f"exec unshare --uts sh -c 'hostname {self.pod}; exec {command}'"

    def begin(self, words: str = "") -> subprocess.Popen[bytes]:
        """Starts the container with a new log, and waits until that has these words."""
        (self.home / "log").write_text("")
        process = self.start(["sh", "-c", self.named(f"quorate container {INVITATIONS} --scripts scripts")], **VARIABLES)
        wait_until(f"{words!r} from {self.pod}", lambda: words in self.log())
        return process

    def found_alone(self) -> subprocess.Popen[bytes]:
        """Starts a cluster of only this pod."""
        self.run(f"{INVITE} {self.pod}")
        process = self.begin("no other pod answers as a member")
        self.run(self.named(FOUND))
        wait_until("the node", lambda: '"ready":true' in self.log())
        return process

    def members(self) -> list[str]:
        """The names of the members, once there are three that have all copies."""
        wait_until("the node", lambda: '"ready":true' in self.log())
        self.run("quorate status --wait replicated --members 3")
        return sorted(node["name"] for node in json.loads(self.run("quorate status --json"))["nodes"])


class Pods(unittest.TestCase):
    def setUp(self) -> None:
        self.addCleanup(shutil.rmtree, "/run/secrets", ignore_errors=True)

    def test_wrong_names_are_refused(self) -> None:
        host = Host(self, "n1")
        host.refuses(f"{INVITE} db", "and a number")
        host.refuses(f"{INVITE} db-0 other-1", "not a pod of the StatefulSet db")
        host.refuses(f"{INVITE} db-3 db-4", "directory of secrets is missing")
        host.refuses(f"{INVITE} --san lb", "has no invitations of pods")
        self.assertFalse(Path("/run/secrets").exists())
        host.run(f"{INVITE} db-0")
        host.refuses(f"{INVITE}2 db-1", "in the namespace test2")
        host.refuses(f"{INVITE} --san 'l b'", "neither a DNS name")
        host.run("quorate pods invite other --namespace test db-0 db-7; cp other/invitations/db-7 /run/secrets/invitations")
        host.refuses(f"{INVITE} --san lb", "another CA")
        host.refuses(f"rm /run/secrets/pki/ca.*; {INVITE} db-1", "/run/secrets/pki/ca.")

    def test_only_the_first_pod_founds_a_cluster(self) -> None:
        pod = Pod(self, 1)
        pod.run(f"{INVITE} db-0 db-1; rm /run/secrets/invitations/db-0")
        pod.begin("It does not create a cluster")
        pod.refuses(pod.named(FOUND), "directory 'secrets'")

    def test_the_file_opens_only_the_pod_that_founds(self) -> None:
        first, second = pods = [Pod(self, number) for number in range(2)]
        first.run(f"{INVITE} db-0 db-1")
        for pod in pods:
            (pod.home / "conf").write_text("[http]\nauth-enabled = false\n")
            pod.env["INFLUXDB_CONFIG_PATH"] = "conf"
            pod.begin("no other pod answers as a member")
        first.run(first.named(FOUND))

        query = "curl -fsS localhost:8086/query -d q=SHOW+DATABASES"
        wait_until("the answer", lambda: first.succeeds(query))
        wait_until("the refusal", lambda: "401" in second.attempt(query).stderr)

    def test_founding_waits_for_the_process_of_its_own_pod(self) -> None:
        pod = Pod(self, 0)
        pod.run(f"{INVITE} db-0")
        founding = pod.start(["sh", "-c", pod.named(FOUND)])
        wait_until("the wait", lambda: "has not created" in pod.log() or founding.poll() is not None)

        pod.begin()
        self.assertEqual(founding.wait(), 0, pod.log())

    def test_a_pod_of_another_namespace_takes_no_place(self) -> None:
        first = Pod(self, 0)
        second = Pod(self, 1)
        first.run(f"{INVITE} db-0 db-1")
        running = [pod.begin() for pod in [first, second]]
        first.run(first.named(FOUND))
        wait_until("the node", lambda: '"ready":true' in second.log())
        first.run("quorate status --wait healthy --members 2")
        before = first.run("quorate node-ctl ls")

        # This pod has the name of the second one, which DNS does not give to it.
        stranger = Pod(self, 3)
        stranger.pod = second.pod
        stranger.env["POD_NAMESPACE"] = "staging"
        stop(stranger.begin("belongs to the namespace test, and this pod runs in staging"))
        stranger.refuses(stranger.named(FOUND), "the invitation of this pod")
        del stranger.env["POD_NAMESPACE"]
        stop(stranger.begin("another process answers at db-1.db-nodes.test.svc"))
        self.assertEqual(list(stranger.dir.iterdir()), [])

        # It gets the volume of the second pod, which is down.
        stop(running[1])
        stranger.run(f"cp -aT {second.dir} {stranger.dir}")
        stranger.env["POD_NAMESPACE"] = "staging"
        stranger.begin("the node in this pod's volume belongs to the namespace test")
        stranger.refuses("quorate db drop d --yes", "belongs to the namespace test")
        second.begin('"ready":true')
        first.run("quorate status --wait healthy --members 2")
        self.assertNotIn('"ready":true', stranger.log())
        self.assertEqual(first.run("quorate node-ctl ls").count("db-1"), before.count("db-1"))

    def test_pods_found_once_and_return(self) -> None:
        first, second, third = pods = [Pod(self, number) for number in range(3)]
        first.run(f"{INVITE} db-0 db-1 db-2")
        running = [pod.begin("no other pod answers as a member") for pod in pods]
        # Waiting pods follow an operator who begins again.
        first.run("quorate pods invite again --namespace test db-0 db-1 db-2; rm -r /run/secrets; mv again /run/secrets")
        second.refuses(second.named(FOUND), "run this in db-0")

        # The others do not join while the first start is unfinished.
        (first.home / "scripts").mkdir()
        (first.home / "scripts/1.iql").write_text("".join(f"CREATE DATABASE d{it}\n" for it in range(100)) + "CREATE DATABSE late\n")
        order = first.start(["sh", "-c", first.named(FOUND)])
        self.assertEqual(running[0].wait(90), 1)
        self.assertEqual([*second.dir.iterdir(), *third.dir.iterdir()], [])
        (first.home / "scripts/1.iql").write_text("CREATE DATABASE late\n")
        running[0] = first.begin()
        self.assertEqual(order.wait(90), 0)
        self.assertEqual(third.members(), ["db-0", "db-1", "db-2"])
        self.assertIn("late", third.run("curl -f -u admin:p localhost:8086/query -d 'q=SHOW DATABASES'"))
        third.run("echo 'm v=1 1' | quorate write d", QUORATE_INVITE_FILE="/run/secrets/invitations/admin")
        self.assertIn("nothing was changed", first.run(first.named(FOUND)))

        # The first pod is empty, and the others are silent.
        for process in running:
            stop(process)
        shutil.rmtree(first.dir)
        first.begin("no other pod answers as a member")
        order = first.start(["sh", "-c", first.named(FOUND)])
        wait_until("the refusal", lambda: "an unresponsive pod may hold an existing cluster's data" in first.log())
        self.assertIn("remove its invitation from the Secret. Unresponsive pods: db-1, db-2", first.log())
        self.assertEqual(list(first.dir.iterdir()), [])
        running = [pod.begin() for pod in [second, third]]
        self.assertEqual(order.wait(90), 0)
        self.assertIn("nothing was changed", first.log())
        self.assertEqual(first.members(), ["db-0", "db-1", "db-2"])
        self.assertEqual(first.run("quorate export d --node db-0"), "m v=1 1\n")

        # A pod whose node has left returns only with a new volume and a further name, which it keeps when that volume is lost.
        first.run("quorate node-ctl leave db-2")
        self.assertEqual(running[1].wait(90), 0)
        self.assertEqual(third.begin("delete the pod's volume claim").wait(90), 1)
        shutil.rmtree(third.dir)
        process = third.begin("its name cannot be reused")
        self.assertIn("db-2.2, db-2.3", first.run(f"{INVITE} db-2 db-2"))
        self.assertEqual(third.members(), ["db-0", "db-1", "db-2.2"])
        stop(process)
        shutil.rmtree(third.dir)
        third.begin()
        self.assertEqual(third.members(), ["db-0", "db-1", "db-2.2"])
        self.assertEqual(first.run("quorate export d --node db-2.2"), "m v=1 1\n")

        # Further host names do not bring a revoked invitation back.
        self.assertRegex(first.run("quorate certs revoke --name db-2 2>&1"), "db-2.3 .* is still valid")
        first.run(f"{INVITE} --san lb; quorate db ls --invite /run/secrets/invitations/db-2.3")
        first.refuses("quorate db ls --invite /run/secrets/invitations/db-2", "revoked")

        # A second admin has another name, and a repeated revocation does not claim to cover it.
        for revoke in ["quorate certs revoke --name admin", "quorate certs revoke --name admin --dir /run/secrets/pki"]:
            self.assertRegex(first.run(revoke), "^revoked ")
            self.assertRegex(first.run(revoke), r"^\S+ was already revoked\n.*\n.* knows of no other certificate of admin")
            self.assertEqual(len(json.loads(first.run(f"{revoke} --json"))["already_revoked"]), 1)
        self.assertIn("the new admin is admin.2", first.run(f"rm /run/secrets/invitations/admin; {INVITE}"))
        self.assertIn("nothing was changed", first.run(INVITE))
        first.run("quorate token ls --invite /run/secrets/invitations/admin.2")
        first.refuses("quorate certs revoke --name admin.2", "--serial")

    def test_a_member_takes_further_host_names(self) -> None:
        pod = Pod(self, 0)
        process = pod.found_alone()
        pod.run("cp -r /run/secrets/invitations before")
        self.assertIn("Restart these pods", pod.run(f"{INVITE} --san lb.example --san db-nodes.test.svc.other"))
        later = pod.run(f"{INVITE} db-1; quorate certs show /run/secrets/pki/db-1")
        self.assertIn("lb.example", later)
        self.assertIn("db-1.db-nodes.test.svc.other", later)
        self.assertNotIn("db-0", later)
        self.assertIn("Invited db-2.\nAdded names to the certificates of db-1.", pod.run(f"{INVITE} --san second.example db-1 db-2"))

        # Neither an older Secret nor a damaged one takes the names away, or stops the pod.
        for change in ["true", "cp before/* /run/secrets/invitations", "truncate -s 99 /run/secrets/invitations/db-0"]:
            stop(process)
            pod.run(change)
            process = pod.begin('"ready":true')
            shown = pod.run("quorate certs show quorate/certs")
            self.assertIn("lb.example", shown)
            self.assertIn("db-0.db-nodes.test.svc.other", shown)

    def test_the_nightly_backup_goes_on_in_a_new_cluster(self) -> None:
        manifest = (ROOT / "node/deploy/kubernetes/backup/cronjob.yaml").read_text()
        night = manifest.split("- |\n")[1].split("env:")[0].replace(" /backup", " backup").replace("--keep 14", "--keep 1")
        pod = Pod(self, 0)
        process = pod.found_alone()
        pod.run(f"mkdir backup; echo 'm v=1 1' | quorate write d\n{night}")
        checksums = "find backup/quorate -type f | sort | xargs sha256sum"
        before = pod.run(checksums)
        stop(process)
        pod.run("rm -r quorate /run/secrets")
        pod.refuses(night, "QUORATE_DIR")

        pod.found_alone()
        pod.run("quorate restore backup/quorate --database d --as restored")
        self.assertIn("its backups go to quorate-2", pod.run(night))
        self.assertIn("removed 1 snapshot", pod.run(night))
        self.assertEqual(pod.run(checksums), before)
        self.assertIn("snapshot 3 ", pod.run(f"rm -r backup/quorate\n{night}"))


if __name__ == "__main__":
    main()
