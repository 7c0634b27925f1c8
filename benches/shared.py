#!/usr/bin/env python3
"""What memory costs that processes on two nodes use at the same time.

    faults    the first touch of a page that the other node has, against a bare fault: a userfaultfd, 24 bytes there and a page
              back. Also against an earlier build (--baseline)
    stream    one pass through 50 MiB that the other node has, against the drain of private memory
    count     two processes that increment the same word without a pause
    loop      two processes that write the same four pages in a loop, against one alone. Also with an earlier build (--baseline)
    semaphore two semaphores that two processes post in turn
    wakes     a FUTEX_WAKE without a sleeper, against a notified call, which a wake would be if it counted other nodes
    solver    a Jacobi relaxation by two processes on two nodes, against the same on one node
    relaxed   two processes that write different bytes of the same pages, with release consistency and without
    large     the freeze of a process with 1 GiB of shared memory, against the same with 16 MiB
    calls     what the shm service costs a program that never moves, against a lab with --native-shm

Each of the two nodes has one CPU for its daemon and its process, also for the bare fault. Otherwise the kernel often
runs both nodes on the CPU of the waker, which cannot happen between machines.

With ARGO_PREFIX, faults and solver are also held against ArgoDSM; see drive/argo.py.

Exit code: 0 if nothing broke, 1 otherwise.
"""
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive import argo
from drive.bench import main
from drive.floor import floor
from drive.lab import Lab, Workload
from drive.report import Row, row
from move import drain_rate

CPUS = dict(zip(("n1", "n2"), sorted(os.sched_getaffinity(0)) * 2))


def shared(lab, what, node="n2"):
    """Runs a workload on n1 whose child is on this node."""
    go = lab.work / f"go-{lab.runs}"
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


def medians(dunlin: str, what: str, *words: str, node: str = "n2") -> dict[str, float]:
    """One run of a workload in a new lab."""
    with Lab(dunlin, 2) as lab:
        workload = shared(lab, what, node)
        return {word: median(values(workload, word)) for word in words}


def faults(lab, quick):
    """Pages that the other node has."""
    bare, encrypted, runs = [], [], []
    for _ in range(2 if quick else 7):
        bare.append(floor(lab, False, CPUS)[0])
        encrypted.append(floor(lab, False, CPUS, tls=True)[0])
        runs.append([medians(dunlin, "faults", "read", "write") for dunlin in (lab.dunlin, lab.baseline) if dunlin])
    ours = {}
    for kind in ("read", "write"):
        figure, (took, *earlier) = f"{kind} fault, median", zip(*([one[kind] for one in run] for run in runs))
        ours[kind] = (figure, median(took))
        note = f"a bare fault without TLS: {median(bare):.0f} µs" + "".join(f"; baseline: {median(it):.0f} µs" for it in earlier)
        yield row("faults", figure, "µs", took, against="µs, bare over TLS", reference=median(encrypted), at_most=1.6, goal="<= 1.6", note=note)
    # Without read-ahead, each touch is a fault there, too.
    yield from argo.compared(lab, CPUS, "faults", ours, pages_per_fault=1)


def stream(lab, quick):
    """Read-ahead."""
    drains, runs = zip(*((drain_rate(lab, 512), medians(lab.dunlin, "stream", "reading", "writing")) for _ in range(2 if quick else 7)))
    for kind in ("reading", "writing"):
        yield row("stream", kind, "MiB/s", [run[kind] for run in runs], against="MiB/s for the drain", reference=median(drains),
                  at_least=0.8, goal=">= 0.8")


def count(lab, quick):
    """Two writers of one word."""
    yield row("count", "increments", "1/s", values(shared(lab, "count"), "count"), against="1/s", reference=50e6, at_least=1, goal=">= 1")


def loop(lab: Lab, quick: bool) -> Iterator[Row]:
    """Two writers of several pages."""
    for figure, dunlin in [("the slower one", lab.dunlin), ("the same, baseline", lab.baseline)]:
        if dunlin:
            with Lab(dunlin, 2) as own:
                yield row("loop", figure, "% of a CPU", [100 * min(values(shared(own, "loop"), "loop"))], against="% if they take turns", reference=50)


def semaphore(lab, quick):
    """Two semaphores."""
    took = values(shared(lab, "semaphore"), "round")
    yield row("semaphore", "a round, median", "µs", [median(took)], against="µs", reference=500, at_most=1, goal="<= 1")


def wakes(lab: Lab, quick: bool) -> Iterator[Row]:
    """Nothing moves."""
    workload = shared(lab, "wakes", "n1")
    yield row("wakes", "a notified call", "µs", values(workload, "notified"), against="µs for FUTEX_WAKE", reference=median(values(workload, "wake")))


def solver(lab, quick):
    """A parallel program."""
    runs = [[medians(lab.dunlin, "solver", "alone", "both", node=node) for node in ("n2", "n1")] for _ in range(1 if quick else 5)]
    apart, together = zip(*([one["alone"] / one["both"] for one in run] for run in runs))
    yield row("solver", "speed-up on two nodes", "times", apart, against="times on one node", reference=median(together), at_least=0.9, goal=">= 0.9")
    yield from argo.compared(lab, CPUS, "solver", {"both": ("one iteration by two nodes", median(run[0]["both"] for run in runs))})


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


def calls(first: Lab, quick: bool) -> Iterator[Row]:
    """Calls on /dev/shm in a lab of three nodes."""
    names = "write-4k read-4k write-1m read-1m open make-private make-public python-lock flock".split()

    def measure(*options: str) -> list[list[float]]:
        with Lab(first.dunlin, 3, options) as lab:
            workload = lab.run("shm_calls.py", "LOG")
            workload.until("done")
            return [values(workload, name) for name in names]

    for name, served, native in zip(names, measure(), measure("--native-shm", "n1,n2,n3")):
        yield row("calls", name, "µs", served, against="µs on a tmpfs", reference=median(native))


if __name__ == "__main__":
    main("shared", __doc__, [faults, stream, count, loop, semaphore, wakes, solver, relaxed, large, calls])
