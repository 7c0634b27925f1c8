"""The peer of a mirror: an ext4 whose blocks qemu-storage-daemon writes to the disks of n1 and n2.

It uses the quorum driver over NBD with TLS. qemu's mirror job is no peer, because it confirms a sync before the copy has it.
"""

import contextlib
import secrets
import subprocess
import time
from collections.abc import Iterator

from drive.cluster import Cluster
from drive.lab import Broken
from drive.outside import run

DAEMON = "qemu-storage-daemon"
PORT = 7820
START_SECONDS = 30
# The loop device has no direct I/O: with it, the FUSE export of qemu 7.2 has corrupted the file system.
IN_MOUNT = """device=$(losetup --find --show --sector-size 4096 "$0")
trap 'losetup --detach $device' EXIT
mount $device "$0.mount"; cd "$0.mount"; "$@"; cd /; umount $device"""


@contextlib.contextmanager
def daemon(cluster: Cluster, node: str, endpoint: str, *options: str) -> Iterator[None]:
    """A daemon in the network of a node. Its block device `local` is an empty ext4 on that node's disk."""
    image, pid_file = cluster.disk(node) / "qemu.img", cluster.work / f"qemu-{node}.pid"
    run("cp", cluster.work / "empty.img", image, "--sparse=never")
    run("sync", image)
    command = [cluster.dunlin, "lab", "exec", "--name", cluster.name, node, "--", DAEMON, "--pidfile", str(pid_file)]
    command += ["--object", f"tls-creds-psk,id=tls,endpoint={endpoint},dir={cluster.work}"]
    command += ["--blockdev", f"file,node-name=local,filename={image}", *options]
    # In a session of its own, Ctrl-C does not end it under a mounted file system.
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as process:
        try:
            deadline = time.monotonic() + START_SECONDS
            # It writes that file when its exports are ready.
            while not pid_file.exists():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise Broken(f"{DAEMON} has not started on {node}")
                time.sleep(0.05)
            yield
        finally:
            process.terminate()


@contextlib.contextmanager
def two_copies(cluster: Cluster) -> Iterator[list[str]]:
    """Yields the words that, put before a command, run it with that file system as its working directory."""
    export, address = cluster.work / "export", cluster.address("n2")
    export.touch()
    export.with_suffix(".mount").mkdir()
    (cluster.work / "keys.psk").write_text(f"qemu:{secrets.token_hex(32)}\n")
    run("mke2fs", "-q", "-t", "ext4", "-b", 4096, "-E", "lazy_itable_init=0,lazy_journal_init=0", cluster.work / "empty.img", "256M")

    standby = ["--nbd-server", f"addr.type=inet,addr.host={address},addr.port={PORT},tls-creds=tls"]
    standby += ["--export", "nbd,id=copy,node-name=local,writable=on"]
    server = f"server.type=inet,server.host={address},server.port={PORT}"
    owner = ["--blockdev", f"nbd,node-name=remote,{server},export=local,tls-creds=tls"]
    owner += ["--blockdev", "quorum,node-name=both,children.0=local,children.1=remote,vote-threshold=2,read-pattern=fifo"]
    owner += ["--export", f"fuse,id=disk,node-name=both,mountpoint={export},writable=on"]
    with daemon(cluster, "n2", "server", *standby), daemon(cluster, "n1", "client", *owner):
        yield ["unshare", "--mount", "sh", "-ec", IN_MOUNT, str(export)]
