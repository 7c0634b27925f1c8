#!/usr/bin/env python3
"""How long a cluster takes to recover, beside the bounds of its design, and what encryption costs.

    death   a node loses its power: the time until the parent of a process there knows that its child was lost
    heir    the home of a process that runs elsewhere loses its power: the time until the process can move again
    cut     a node is cut off: the time until its moved programs stop, against when the others may call them dead; and the time
            from the end of the cut until the node is let in again
    gateway the gateway loses its power: the time until a connection with the world goes on
    pages   the pager on loopback, encrypted against plain: pages per second, and the time of a fault

`quick` takes one sample of each. Exit code: 0 if nothing broke, 1 otherwise.
"""
import json
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive.bench import main
from drive.lab import PYTHON, Broken, Lab
from drive.report import row

ROOT = Path(__file__).resolve().parent.parent
KNOWN_WITHIN = 7  # seconds, of the design
DEAD_AFTER = 5  # seconds, DEAD of crates/cluster/src/lease.rs


def until(what, is_so, seconds=60):
    """The time until something is so, in seconds."""
    began = time.monotonic()
    while not is_so():
        if time.monotonic() - began > seconds:
            raise Broken(f"not so after {seconds} s: {what}")
        time.sleep(0.01)
    return time.monotonic() - began


def processes(lab, node="n1"):
    """The rows of `dunlin ps`, by command."""
    return {each["command"]: each for each in json.loads(lab.call("ps", "--json", node=node))}


def death(lab, quick):
    """Parents hear of children that died with their node."""
    took = []
    for sample in range(1 if quick else 5):
        known, child = lab.work / f"known-{sample}", f"sleep {10000 + sample}"
        lab.call("run", "-d", "--", "sh", "-c", f"{child}; touch {known}")
        until("the child runs", lambda: child in processes(lab))
        lab.call("move", str(processes(lab)[child]["pid"]), "n3")
        lab.command("lab", "off", "--name", lab.name, "n3")
        took.append(until("the parent knows", known.exists))
        lab.command("lab", "on", "--name", lab.name, "n3")
    yield row("death", "until the parent knows", "s", took, against="s in the design", reference=KNOWN_WITHIN, at_most=1, goal="<= 1")


def succeeds(lab, *arguments):
    """Whether a command to n2 succeeds."""
    try:
        lab.call(*arguments, node="n2")
    except Broken:
        return False
    return True


def heir(lab, quick):
    """Another node keeps the entries of a dead one."""
    took = []
    for _ in range(1 if quick else 5):
        pid = lab.call("run", "-d", "--", "sleep", "30000", node="n3").strip()
        lab.call("move", pid, "n2")
        lab.command("lab", "off", "--name", lab.name, "n3")
        took.append(until("the process moves", lambda: succeeds(lab, "move", pid, "n1")))
        lab.command("lab", "on", "--name", lab.name, "n3")
    yield row("heir", "until a process without its home moves", "s", took, against="s in the design", reference=KNOWN_WITHIN, at_most=1, goal="<= 1")


def fence(lab, node):
    """The state of the control group with the processes that others know of."""
    mounts = [line.split() for line in Path("/proc/self/mountinfo").read_text().splitlines() if " - cgroup2 " in line]
    return Path(mounts[0][4]) / "dunlin" / lab.name / node / "entangled" / "cgroup.events"


def cut(lab, quick):
    """A node that is cut off, and returns."""
    stopped, returned = [], []
    for sample in range(1 if quick else 5):
        pid = lab.call("run", "-d", "--", "sleep", "20000").strip()
        lab.call("move", pid, "n3")
        lab.command("lab", "cut", "--name", lab.name, "n3")
        stopped.append(until("its programs stop", lambda: "frozen 1" in fence(lab, "n3").read_text()))
        time.sleep(DEAD_AFTER)
        lab.command("lab", "join", "--name", lab.name, "n3")
        returned.append(until("it is let in", lambda: any((each["name"], each.get("state", "up")) == ("n3", "up") for each in json.loads(lab.call("nodes", "--json")))))
    yield row("cut", "until its moved programs stop", "s", stopped, against="s until they may be called dead", reference=DEAD_AFTER, at_most=1, goal="<= 1")
    yield row("cut", "from the link until it is let in", "s", returned)


ECHO = "import socket; c = socket.create_server(('', 8000)).accept()[0]\nwhile d := c.recv(9): c.sendall(d)"
TALK = """import socket, sys, time
c = socket.create_connection((sys.argv[1], 8000), 30); c.settimeout(60); longest = 0
end = time.monotonic() + float(sys.argv[2])
while (began := time.monotonic()) < end:
    c.sendall(b'x'); assert c.recv(9) == b'x'; longest = max(longest, time.monotonic() - began); time.sleep(0.01)
print(longest)"""
TAKEN_OVER_WITHIN = 10  # seconds, of the issue


def gateway(first, quick):
    """A connection with the world whose gateway dies. The lab has two nodes that may be the gateway."""
    gaps = []
    for _ in range(1 if quick else 5):
        with Lab(first.dunlin, options=("--gateway", "n1,n2")) as lab:
            lab.call("run", "-d", "--", PYTHON, "-c", ECHO, node="n3")
            address = json.loads(lab.command("lab", "status", "--name", lab.name, "--json"))["outside_address"]
            client = [lab.dunlin, "--lab", lab.name, "lab", "exec", "client", "--", PYTHON, "-c", TALK, address, "9"]
            talking = subprocess.Popen(client, stdout=subprocess.PIPE, text=True)
            time.sleep(1)
            lab.command("lab", "off", "--name", lab.name, "n1")
            gaps.append(float(talking.communicate(timeout=90)[0]))
    yield row("gateway", "a connection waits", "s", gaps, against="s in the design", reference=TAKEN_OVER_WITHIN, at_most=1, goal="<= 1")


def pages(lab, quick):
    """The pager, encrypted and plain by turns."""
    cargo = ["cargo", "run", "--quiet", "--release", "-p", "dunlin-pager", "--example", "rates"]
    # The first run compiles, and what it measures does not count.
    rates = [json.loads(subprocess.run([*cargo, "64" if turn == 0 or quick else "512"], cwd=ROOT, check=True, capture_output=True, text=True).stdout)
             for turn in range(2 if quick else 6)][1:]
    drains, faults = ([[figure(each[kind]) for each in rates] for kind in ("encrypted", "plain")]
                      for figure in (lambda kind: kind["drain_mib_s"], lambda kind: kind["random_fault_us"]["p50"]))
    yield row("pages", "the rest of a program's memory", "MiB/s", drains[0], against="MiB/s plain", reference=median(drains[1]), at_least=0.8, goal=">= 0.8",
              note="the goal is for machines whose kernel encrypts")
    yield row("pages", "a fault, median", "us", faults[0], against="us plain", reference=median(faults[1]))


if __name__ == "__main__":
    main("recovery", __doc__, (death, heir, cut, gateway, pages))
