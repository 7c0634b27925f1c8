"""A Ceph on the lab's outside host, and a lab in which each node mounts its CephFS with a client of its own."""

import re
import subprocess
import uuid
from pathlib import Path

from lab import ENVIRONMENT, NODES, PATIENCE, Broken, Lab, until_none

# Ceph's timeouts keep their defaults. The global keys only fit it to one disk and one directory.
CONFIGURATION = """[global]
fsid = {fsid}
mon_host = v2:{address}:3300
public_network = {address}/24
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
osd_pool_default_size = 1
run_dir = {work}
crash_dir = {work}
admin_socket = ""
log_file = ""
log_to_stderr = true
mon_cluster_log_file = {work}/cluster.log
mon_data = {work}/mon
osd_data = {work}/osd
mds_data = {work}
bluestore_block_size = 4G
"""


class CephLab(Lab):
    def __init__(self, binary: str, work: Path) -> None:
        super().__init__(binary)
        self.work = work
        self.shared = work / "cephfs"
        self.environment = {**ENVIRONMENT, "CEPH_CONF": str(work / "ceph.conf")}
        self.servers: list[subprocess.Popen[bytes]] = []
        self.mounts: dict[str, subprocess.Popen[bytes]] = {}

    def up(self) -> None:
        self.shared.mkdir()
        self.must("lab", "up", "--own-files", "--disk", "1G", "--single-device", "--gateway", ",".join(NODES),
                  "--shared", self.shared)
        status = self.json("lab", "status")
        self.outside = status["outside_address"]
        # The outside host has the last address of the nodes' network.
        self.start_ceph(status["nodes"][0]["address"].rpartition(".")[0] + ".254")
        # `lab up` has started all nodes with the mounts of this machine.
        for node in NODES:
            self.cut_power(node)
            self.boot(node)

    def down(self) -> None:
        """Ends the clients first, because a mount without its servers blocks whoever touches it."""
        for process in [*self.mounts.values(), *self.servers]:
            process.kill()
            process.wait(PATIENCE)
        self.must("lab", "down")

    def spawn(self, host: str, log_name: str, *words: str | Path) -> subprocess.Popen[bytes]:
        # In a session of its own, a server outlives the Ctrl-C until `down` has ended its clients.
        with open(self.work / f"{log_name}.log", "a") as log:
            return subprocess.Popen([*self.command, "lab", "exec", host, "--", *words], env=self.environment,
                                    stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    def administer(self, *words: str) -> str:
        output: str = self.must("lab", "exec", "client", "--", *words, "--conf", self.work / "ceph.conf")
        return output

    def start_ceph(self, address: str) -> None:
        """One monitor, one OSD and one metadata server. CephFS needs no manager."""
        (self.work / "ceph.conf").write_text(CONFIGURATION.format(fsid=uuid.uuid4(), address=address, work=self.work))
        self.administer("ceph-mon", "--id", "a", "--mkfs")
        self.start_server("mon", "a")

        disk = str(uuid.uuid4())
        (self.work / "osd").mkdir()
        self.administer("ceph", "osd", "new", disk)
        self.administer("ceph-osd", "--id", "0", "--mkfs", "--osd-uuid", disk)
        self.start_server("osd", "0")

        for pool in ("metadata", "data"):
            self.administer("ceph", "osd", "pool", "create", pool, "8")
        self.administer("ceph", "fs", "new", "cephfs", "metadata", "data")
        self.start_server("mds", "a")
        until_none(lambda: "up:active" not in self.administer("ceph", "mds", "stat") and "no metadata server is active")

    def start_server(self, kind: str, name: str) -> None:
        self.servers.append(self.spawn("client", kind, f"ceph-{kind}", "-f", "--id", name))

    def boot(self, node: str) -> None:
        """Mounts CephFS in a new mount namespace, and starts the node in it."""
        self.must("lab", "join", node)
        client = self.spawn(node, f"ceph-fuse-{node}", "unshare", "--mount", "ceph-fuse", "-f", self.shared)
        self.mounts[node] = client
        # `lab off` kills this group after it has cut the link, so the client can flush nothing.
        (self.group_of_daemon(node) / "cgroup.procs").write_text(str(client.pid))

        def is_unmounted() -> str | None:
            if client.poll() is not None:
                raise Broken(f"the ceph-fuse of {node} has ended with {client.returncode}")
            is_mounted = f" {self.shared} " in Path(f"/proc/{client.pid}/mounts").read_text()
            return None if is_mounted else f"{node} has not mounted CephFS"

        until_none(is_unmounted)
        self.must("lab", "exec", node, "--", "nsenter", "--mount", "--target", client.pid, *self.command, "lab", "on", node)
        until_none(self.absences)

    def cut_power(self, node: str) -> None:
        self.must("lab", "off", node)
        if client := self.mounts.get(node):
            client.wait(PATIENCE)

    def eviction_seconds(self) -> float:
        """How long the metadata server has waited for the last dead client."""
        log = (self.work / "cluster.log").read_text()
        if not (waits := re.findall(r"evicting unresponsive client .* after ([\d.]+) seconds", log)):
            raise Broken("Ceph has evicted no client, so the power cut has let it close its session")
        return float(waits[-1])

    def group_of_daemon(self, node: str) -> Path:
        mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
        top = next(point for _, point, kind, *_ in mounts if kind == "cgroup2")
        return Path(top, "dunlin", self.name, f"{node}.daemon")
