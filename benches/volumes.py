"""The points of `scripts/bench drain` that are about volumes. Each node has files of its own."""

import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from drive.lab import Broken, Lab
from drive.report import Row, row

VOLUME = "/srv/volume"
GIGABIT_MIB = 1e9 / 8 / (1 << 20)
LEAST_OF_LINK = 0.8
LEAST_OF_NATIVE = 0.97
AS_POSTGRES = "setpriv --reuid=postgres --regid=postgres --clear-groups"


def drain_to_n2(lab: Lab) -> float:
    """Sends the programs and the volume of n1 to n2, and returns the seconds."""
    lab.call("drain", "n3")
    began = time.monotonic()
    lab.call("drain", "n1")
    took = time.monotonic() - began
    (listed,) = json.loads(lab.call("volumes", "--json"))
    if listed["node"] != "n2":
        raise Broken(f"the volume is not on n2: {listed}")
    return took


def rsync_seconds(lab: Lab, megabytes: int) -> float:
    """How long rsync takes to send a new file from n1 to n2, and to sync it. It does not encrypt."""
    original, target, settings = (lab.work / name for name in ("original", "target", "rsyncd.conf"))
    original.write_bytes(os.urandom(megabytes << 20))
    target.mkdir()
    settings.write_text(f"[target]\npath = {target}\nread only = no\nuid = 0\ngid = 0\n")
    client = ("lab", "exec", "--name", lab.name, "n1", "--")
    module = f"rsync://{lab.address('n2')}/target/"
    # With a socket as its input, the daemon would take itself for a child of inetd.
    server = lab.inside("n2", "sh", "-c", f"exec rsync --daemon --no-detach --config={settings} </dev/null")
    try:
        lab.command(*client, "timeout", "10", "sh", "-c", f"until rsync {module}; do sleep 0.1; done")
        began = time.monotonic()
        lab.command(*client, "rsync", "--fsync", str(original), module)
        return time.monotonic() - began
    finally:
        server.kill()
        server.communicate()


def copy(lab: Lab, quick: bool) -> Iterator[Row]:
    """A whole drain counts, with the move of a sleeper and the vote."""
    megabytes, rates, peer = 256 if quick else 1024, [], []
    for _ in range(1 if quick else 3):
        with Lab(lab.dunlin, 3, ["--own-files", "--rate", "1gbit"]) as apart:
            apart.call("run", "--cwd", "/", "--", "sh", "-ec", f"mkdir {VOLUME}; head -c {megabytes}M /dev/urandom >{VOLUME}/file; sync")
            apart.call("run", "-d", "--cwd", "/", "--volume", VOLUME, "--", "sleep", "86400")
            peer.append(megabytes / rsync_seconds(apart, megabytes))
            rates.append(megabytes / drain_to_n2(apart))
    goal = {"ratio": median(rates) / GIGABIT_MIB, "at_least": LEAST_OF_LINK, "goal": f"≥ {LEAST_OF_LINK}", "note": "the ratio is to 1 Gbit/s"}
    yield row("copy", f"volume of {megabytes} MiB", "MiB/s", rates, against="rsync, MiB/s", reference=median(peer), **goal)


def start_postgres(lab: Lab, node: str, data: str, port: str, *flags: str) -> None:
    """Starts a new server, with the tables of pgbench."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name))
    script = f"""install -d -o postgres {data}; {AS_POSTGRES} {programs}/initdb -D {data} -A trust --no-sync
        echo 'host all all all trust' >>{data}/pg_hba.conf"""
    lab.call("run", "--cwd", "/", "--", "sh", "-ec", script, node=node)
    server = [*AS_POSTGRES.split(), f"{programs}/postgres", "-D", data, "-h", "*", "-k", "", "-p", port]
    lab.call("run", "-d", "--cwd", "/", *flags, "--", *server, node=node)
    client(lab, port, "timeout", "60", "sh", "-c", "until pg_isready -q; do sleep 0.1; done")
    client(lab, port, "pgbench", "-i", "-q", "-s", "4")


def client(lab: Lab, port: str, *argv: str) -> str:
    """Runs a client of PostgreSQL on the outside host."""
    address = json.loads(lab.command("lab", "status", "--name", lab.name, "--json"))["outside_address"]
    server = [f"PGHOST={address}", f"PGPORT={port}", "PGUSER=postgres"]
    output: str = lab.command("lab", "exec", "--name", lab.name, "client", "--", "env", *server, *argv)
    return output


def mount_disk(lab: Lab, node: str) -> None:
    """Gives a node ext4 at /srv. Its loop device passes fsync(2) on to the machine's disk, and ends with the lab."""
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as image:
        image.truncate(4 << 30)
        subprocess.run(["mkfs.ext4", "-q", image.name], check=True)
        device = subprocess.check_output(["losetup", "--find", "--show", "--direct-io=on", image.name], text=True).strip()
    try:
        lab.call("run", "--cwd", "/", "--", "mount", device, "/srv", node=node)
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


def database(lab: Lab, quick: bool) -> Iterator[Row]:
    """The disks of a lab's nodes are in the machine's page cache, where fsync(2) waits for no device."""
    for is_on_disk in (True, False):
        yield from transactions(lab, quick, is_on_disk)


def transactions(lab: Lab, quick: bool, is_on_disk: bool) -> Iterator[Row]:
    """Two servers on n2 take turns: in a plain directory, and in a volume that has arrived."""
    plain, arrived = "5001", "5002"
    with Lab(lab.dunlin, 3, ["--own-files", "--gateway", "n2"]) as apart:
        if is_on_disk:
            mount_disk(apart, "n2")
        start_postgres(apart, "n1", VOLUME, arrived, "--volume", VOLUME)
        drain_to_n2(apart)
        start_postgres(apart, "n2", "/srv/plain", plain)
        subprocess.run(["sync"], check=True)
        rates = take_turns(apart, quick, plain, arrived)
    goal = {"at_least": LEAST_OF_NATIVE, "goal": f"≥ {LEAST_OF_NATIVE}"}
    figure = "pgbench in a volume, " + ("on a disk" if is_on_disk else "in memory")
    yield row("database", figure, "1/s", rates[arrived], against="in a plain directory", reference=median(rates[plain]), **goal)


def take_turns(lab: Lab, quick: bool, *ports: str) -> dict[str, list[float]]:
    """The rates of pgbench at these servers."""
    rates: dict[str, list[float]] = {port: [] for port in ports}
    for _ in range(2 if quick else 5):
        for port, values in rates.items():
            said = client(lab, port, "pgbench", "-n", "-c", "4", "-T", "3" if quick else "10")
            values.extend(map(float, re.findall(r"^tps = ([\d.]+)", said, re.MULTILINE)))
    return rates
