#!/usr/bin/env python3
"""What `dunlin drain` takes, and what drained programs cost afterwards.

    many      80 and 800 sleepers, each a run of its own, leave one node of three
    plan      `drain --dry-run` for 100 sleepers
    library   the freeze of one process and of 50 workers whose libc and libssl differ on the destination, against equal ones
    names     the start of a run with a name, which needs a vote, against one without
    idle      the CPU of all daemons and inits while 1,000 sleepers are on other nodes than their home
    gateway   the longest wait of an outside client while the gateway's node is drained and switched off
    record    what the record of written files adds to the time of a small file, on ext4 and on tmpfs
    copy      the rate at which a volume leaves over a link of 1 Gbit/s, against rsync
    database  pgbench on a volume that has arrived, against a plain directory of that node

The nodes of the sleepers share their files. A drain counts only if all sleepers live afterwards, and none is on the drained node.

Exit code: 0 if nothing broke (a missed goal is a figure, not a failure), 1 otherwise.
"""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive.bench import main
from drive.lab import PYTHON, WORKLOADS, Broken, Lab
from drive.report import Row, row
from volumes import copy, database

MOST_GROWTH = 11
MOST_IDLE_PERCENT = 2
MOST_WAIT_MS = 200
MOST_RECORDING = 1.03
MOST_PLAN_SECONDS = 2
MOST_FOR_LIBRARIES = 1.2
WORKERS = "import os, ssl, sys, time\nall(os.fork() for _ in range(int(sys.argv[1])))\nprint(flush=True)\ntime.sleep(86400)"
UPDATE = "cd /usr/lib/x86_64-linux-gnu; for file in libc.so.6 libssl.so.3 libcrypto.so.3; do cp $file new; echo >>new; mv new $file; done"


@contextmanager
def drained(dunlin: str, count: int) -> Iterator[tuple[Lab, float]]:
    """A lab whose sleepers have left n1, and the seconds that the drain took."""
    with Lab(dunlin, 3) as lab:
        for _ in range(count):
            lab.call("run", "-d", "--", "sleep", "86400")
        began = time.monotonic()
        lab.call("drain", "n1")
        took = time.monotonic() - began
        nodes = [process["node"] for process in json.loads(lab.call("ps", "--json"))]
        if len(nodes) != count or "n1" in nodes:
            raise Broken(f"{len(nodes)} of {count} sleepers live, {nodes.count('n1')} on n1")
        yield lab, took


def many(lab: Lab, quick: bool) -> Iterator[Row]:
    """Ten times the programs."""
    few, times = 20 if quick else 80, []
    for count in (few, 10 * few):
        with drained(lab.dunlin, count) as (_, took):
            times.append(took)
    goal = f"≤ {MOST_GROWTH}"
    yield row("many", f"drain of {10 * few}", "s", times[1:], against=f"s for {few}", reference=times[0], at_most=MOST_GROWTH, goal=goal)
    if lab.baseline:
        with drained(lab.baseline, 10 * few) as (_, old):
            yield row("many", f"drain of {10 * few}", "s", times[1:], against="baseline", reference=old, at_most=0.1, goal="≤ 0.1")


def plan(lab: Lab, quick: bool) -> Iterator[Row]:
    times = []
    with Lab(lab.dunlin, 3, ("--own-files",)) as own:
        for _ in range(100):
            own.call("run", "-d", "--cwd", "/", "--", "sleep", "86400")
        for _ in range(3 if quick else 7):
            began = time.monotonic()
            own.call("drain", "n1", "--dry-run")
            times.append(time.monotonic() - began)
    yield row("plan", "plan for 100", "s", times, ratio=median(times) / MOST_PLAN_SECONDS, at_most=1, goal=f"≤ {MOST_PLAN_SECONDS} s")


def freeze_of_workers(lab: Lab, workers: int, to: str) -> float:
    pid = lab.call("run", "-d", "--cwd", "/", "--", PYTHON, "-c", WORKERS, str(workers)).strip()
    while lab.call("logs", pid).count("\n") <= workers:
        time.sleep(0.1)
    reports = json.loads(lab.call("move", "--tree", "--leave-files", "--json", pid, to))
    lab.call("stop", pid)
    return max(float(report["freeze_ms"]) for report in reports)


def library(lab: Lab, quick: bool) -> Iterator[Row]:
    """Only n2 is updated. The moves to n2 and to n3 take turns."""
    with Lab(lab.dunlin, 3, ("--own-files",)) as own:
        own.call("run", "--cwd", "/", "--", "sh", "-ec", UPDATE, node="n2")
        for workers in (0, 50):
            pairs = [[freeze_of_workers(own, workers, to) for to in ("n2", "n3")] for _ in range(3 if quick else 9)]
            other, equal = zip(*pairs, strict=True)
            yield row("library", f"freeze with {workers} workers", "ms", other, against="ms with equal libraries", reference=median(equal),
                      at_most=MOST_FOR_LIBRARIES, goal=f"≤ {MOST_FOR_LIBRARIES}")


def names(lab: Lab, quick: bool) -> Iterator[Row]:
    """Runs with and without a name take turns."""
    named: list[float] = []
    plain: list[float] = []
    with Lab(lab.dunlin, 3) as three:
        for number in range(10 if quick else 50):
            for times, flags in ((named, ["--name", f"job{number}"]), (plain, [])):
                began = time.monotonic()
                three.call("run", "-d", *flags, "--", "sleep", "86400")
                times.append((time.monotonic() - began) * 1000)
    yield row("names", "run -d --name", "ms", named, against="ms without a name", reference=median(plain))


def cpu_seconds(lab: Lab) -> float:
    """What all processes of a lab have used so far."""
    mount = next(line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines() if " - cgroup2 " in line)
    counters = dict(line.split() for line in Path(mount, "dunlin", lab.name, "cpu.stat").read_text().splitlines())
    return int(counters["usage_usec"]) / 1e6


def idle(lab: Lab, quick: bool) -> Iterator[Row]:
    """The nodes while nothing happens, beside those of an empty lab."""
    count, seconds = (100, 5) if quick else (1000, 20)
    with drained(lab.dunlin, count) as (full, _):
        time.sleep(3)
        before = [cpu_seconds(one) for one in (full, lab)]
        time.sleep(seconds)
        used, empty = [(cpu_seconds(one) - then) * 100 / seconds for one, then in zip((full, lab), before, strict=True)]
    goal = {"ratio": used - empty, "at_most": MOST_IDLE_PERCENT, "goal": f"≤ {MOST_IDLE_PERCENT} more"}
    yield row("idle", f"nodes with {count} moved sleepers", "% CPU", [used], against="% without any", reference=empty, **goal)


def waits(dunlin: str, node: str) -> dict[str, dict[str, float]]:
    """What the clients of a server on this node see of the end of n1, which is the gateway."""
    echo = [PYTHON, str(WORKLOADS / "outside_echo.py")]
    with Lab(dunlin, 3, ("--gateway", "n1,n2")) as lab:
        pid = lab.call("run", "-d", "--", *echo, "serve", "8000", node=node).strip()
        deadline = time.monotonic() + 30
        while "ready" not in lab.call("logs", pid):
            if time.monotonic() > deadline:
                raise Broken("the server does not listen")
        address = json.loads(lab.command("lab", "status", "--name", lab.name, "--json"))["outside_address"]
        command = [dunlin, "--lab", lab.name, "lab", "exec", "client", "--", *echo, "talk", address, "8000"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
            if not client.stdout or client.stdout.readline() != "ready\n":
                raise Broken("the client does not start")
            time.sleep(0.5)
            lab.call("drain", "n1")
            lab.command("lab", "off", "--name", lab.name, "n1")
            time.sleep(0.5)
            seen: dict[str, dict[str, float]] = json.loads(client.communicate(timeout=60)[0])
    if any(one["failures"] or not one["answers"] for one in seen.values()):
        raise Broken(f"a client of the server on {node} was reset or got no answer: {seen}")
    return seen


def gateway(lab: Lab, quick: bool) -> Iterator[Row]:
    """The server stays on another node, or leaves with the address. The worst of all samples counts."""
    for node, server in (("n3", "stays"), ("n1", "moves")):
        samples = [waits(lab.dunlin, node) for _ in range(2 if quick else 10)]
        for kind in ("open", "new"):
            longest = [sample[kind]["longest_ms"] for sample in samples]
            goal = {"ratio": max(longest) / MOST_WAIT_MS, "at_most": 1, "goal": "≤ 1", "note": "none was reset"}
            yield row("gateway", f"{kind} connection, server {server}", "ms", longest, against="ms at most", reference=MOST_WAIT_MS, **goal)


def record(lab: Lab, quick: bool) -> Iterator[Row]:
    """Three equal file systems take turns. Init sees only the first. The third has a bare watch, which is the floor."""
    own = Lab(lab.dunlin, 1)
    own.options = ("--own-files", "--shared", str(own.work))
    ext4 = f"image=$(mktemp -p {own.work}); mkfs.ext4 -qF $image 256M >&2; mount $image $0"
    with own:
        for kind, steps in (("ext4", ext4), ("tmpfs", "mount -t tmpfs none $0")):
            recorded, plain, bare = (f"/mnt/{kind}-{it}" for it in ("recorded", "plain", "bare"))
            mount = f"sh -ec 'mkdir $0; {steps}'"
            own.call("run", "--cwd", "/", "--", "sh", "-c", f"{mount} {recorded}")
            work = f"{own.work}/small_files {20 if quick else 200} {recorded} {plain} {bare}"
            rounds = f"{mount} {plain} && {mount} {bare} && {own.work}/bare_watch {bare} {work}"
            lines = own.call("run", "--cwd", "/", "--", "unshare", "-m", "sh", "-c", rounds).splitlines()
            times = [[float(us) for us in line.split()] for line in lines]
            goal = {"ratio": median(one / other for one, other, _ in times), "at_most": MOST_RECORDING, "goal": f"≤ {MOST_RECORDING}"}
            without = median(it[1] for it in times)
            goal["note"] = f"a bare watch has {median(floor / other for _, other, floor in times):.3f}"
            yield row("record", f"a file of 1 KiB on {kind}", "µs", [it[0] for it in times], against="µs without", reference=without, **goal)


if __name__ == "__main__":
    main("drain", __doc__, [many, plan, library, names, idle, gateway, record, copy, database])
