#!/usr/bin/env python3
"""What memory costs that processes on two nodes use at the same time.

    faults    the first touch of a page that the other node has, against a bare round trip on the same link: 24 bytes there, a
              page back. A bare fault is that with a userfaultfd, and nothing else
    stream    one pass through 50 MiB that the other node has
    count     two processes that increment the same word without a pause
    semaphore two semaphores that two processes post in turn
    solver    a Jacobi relaxation by two processes on two nodes, against one process
    relaxed   two processes that write different bytes of the same pages, with release consistency and without
    large     the freeze of a process with 1 GiB of shared memory, against the same with 16 MiB

Each of the two nodes has one CPU for its daemon and its process, also for the bare round trip. Otherwise the kernel often
runs both nodes on the CPU of the waker, which cannot happen between machines.

With ARGO_PREFIX, faults and solver are also held against ArgoDSM; see drive/argo.py.

Exit code: 0 if nothing broke, 1 otherwise.
"""
import os
import sys
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive import argo
from drive.bench import main
from drive.floor import floor
from drive.lab import PYTHON, Lab, Workload
from drive.report import row

CPUS = dict(zip(("n1", "n2"), sorted(os.sched_getaffinity(0)) * 2))
SERVER = """import socket
s = socket.create_server(('', 7999)); print('ready', flush=True); c = s.accept()[0]
c.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1); page = bytes(4096)
while c.recv(24): c.sendall(page)"""
CLIENT = """import socket, sys, time
c = socket.create_connection((sys.argv[1], 7999)); c.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1); took = []
for _ in range(4000):
    began = time.perf_counter_ns(); c.sendall(bytes(24)); left = 4096
    while left: left -= len(c.recv(left))
    took.append((time.perf_counter_ns() - began) / 1e3)
print(sorted(took)[2000])"""


def round_trip(lab):
    """The median of bare round trips between two nodes, in microseconds."""
    server = lab.inside("n2", "taskset", "-c", CPUS["n2"], PYTHON, "-c", SERVER)
    server.stdout.readline()
    client = lab.inside("n1", "taskset", "-c", CPUS["n1"], PYTHON, "-c", CLIENT, lab.address("n2"))
    took = float(client.communicate(timeout=60)[0])
    server.wait(timeout=10)
    return took


def shared(lab, what, node="n2"):
    """Runs a workload on n1 whose child is on this node."""
    go = lab.work / f"go-{what}-{node}"
    workload = lab.run("sharing", "LOG", go, what, *CPUS.values())
    child = Workload(workload.log, int(workload.lines("child")[0][0]), lab=lab)
    if node != "n1":
        lab.move(child, node)
    for name, cpu in CPUS.items():
        lab.confine(name, cpu)
    go.touch()
    workload.until("done")
    return workload


def values(workload, word):
    """The figures of a kind."""
    return [float(line[0]) for line in workload.lines(word)]


def faults(lab, quick):
    """Pages that the other node has."""
    bare = round_trip(lab)
    workload = shared(lab, "faults")
    ours = {kind: (f"{kind} fault, median", median(values(workload, kind))) for kind in ("read", "write")}
    for figure, took in ours.values():
        yield row("faults", figure, "µs", [took], against="µs for a bare round trip", reference=bare, at_most=2.5, goal="<= 2.5")
    yield row("faults", "a bare fault, median", "µs", [floor(lab, False, CPUS)[0]], against="µs for a bare round trip", reference=bare)
    # Without read-ahead, each touch is a fault there, too.
    yield from argo.compared(lab, CPUS, "faults", ours, pages_per_fault=1)


def stream(lab, quick):
    """Read-ahead."""
    bare = 4096 / 2**20 / round_trip(lab) * 1e6
    workload = shared(lab, "stream")
    for kind in ("reading", "writing"):
        yield row("stream", kind, "MiB/s", values(workload, kind), against="MiB/s at a page per round trip", reference=bare)


def count(lab, quick):
    """Two writers of one word."""
    yield row("count", "increments", "1/s", values(shared(lab, "count"), "count"), against="1/s", reference=50e6, at_least=1, goal=">= 1")


def semaphore(lab, quick):
    """Two semaphores."""
    took = values(shared(lab, "semaphore"), "round")
    yield row("semaphore", "a round, median", "µs", [median(took)], against="µs", reference=500, at_most=1, goal="<= 1")


def solver(lab, quick):
    """A parallel program."""
    workload = shared(lab, "solver")
    alone, both = median(values(workload, "alone")), median(values(workload, "both"))
    yield row("solver", "one iteration by two nodes", "µs", [both], against="µs by one process", reference=alone, ratio=alone / both,
              at_least=1.7, goal=">= 1.7 times as fast")
    yield from argo.compared(lab, CPUS, "solver", {"both": ("one iteration by two nodes", both)})
    workload = shared(lab, "solver", "n1")
    alone, together = median(values(workload, "alone")), median(values(workload, "both"))
    yield row("solver", "by two processes on one node", "µs", [together], against="µs by one process", reference=alone, ratio=alone / together)


def relaxed(lab, quick):
    """False sharing."""
    strict = median(values(shared(lab, "strict"), "sweep"))
    yield row("relaxed", "a sweep", "µs", values(shared(lab, "relaxed"), "sweep"), against="µs with one writer at a time", reference=strict)


def large(first, quick):
    """Moves of much shared memory. Each has its own lab, which takes the memory away."""
    def freeze(kind, mib):
        with Lab(first.dunlin, 2) as lab:
            return lab.move(lab.run("large.py", "LOG", kind, mib), "n2", wait="resumed")["freeze_ms"]

    for kind, name in [("anonymous", "anonymous, with a child"), ("mapped", "/dev/shm, mapped"), ("open", "/dev/shm, open")]:
        much, little = zip(*([freeze(kind, mib) for mib in (1024, 16)] for _ in range(1 if quick else 3)))
        yield row("large", f"freeze, {name}", "ms", much, against="ms with 16 MiB", reference=median(little))


if __name__ == "__main__":
    main("shared", __doc__, [faults, stream, count, semaphore, solver, relaxed, large])
