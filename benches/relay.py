#!/usr/bin/env python3
"""What a relay costs, against one plain TCP connection on the same link, measured in turns with it.

    unlimited  the link of a lab as it is, which is as fast as the CPUs
    gigabit    a link of 1 Gbit/s
    names      a client and a server at a unix socket, of which one is away from their file root, against both there
    watches    inotify and the open of a named pipe away from the file root, against the same there
    terminal   the echo of a key by the terminal of a program that never moves, against --baseline
    log        the output of a detached program that never moves, against --baseline
    idle       the CPU time of both daemons while moved programs sleep, against --baseline

A parent on n1 shares two pipes or a connection with its child, which has moved to n2. Each is the only reader of its
end. They measure the round trip of one byte, and a stream to and from the child in writes of 64 KiB. The relay is
encrypted, and the TCP connection is not. Each node has one CPU for its daemon and its process.
The floor is a bare relay: a process for each direction and node that copies between a pipe and TCP, and does no more.

Exit code: 0 if nothing broke (a missed goal is a figure, not a failure), 1 otherwise.
"""

import contextlib
import os
import pty
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive.bench import main
from drive.lab import PYTHON, WORKLOADS, Broken, Lab, Workload
from drive.report import Row, row

CPUS = dict(zip(("n1", "n2"), sorted(os.sched_getaffinity(0)) * 2, strict=False))
KINDS = {"pipe": "pipe", "socket": "socket pair", "loopback": "TCP over loopback", "fifo": "named pipe"}
KINDS |= {kind: kind for kind in ("datagrams", "packets", "terminal")}
FLOORS = {"bare-": "floor", "bare-tls-": "floor with TLS"}
# Only a named pipe of a file root is relayed. The logs are in the temporary directory.
APART = ["--own-files", "--shared", tempfile.gettempdir()]
LEAST_SHARE = 0.5
MOST_EXTRA_US = 50


def over_tcp(lab: Lab, sizes: tuple[int, int], prefix: str = "") -> Workload:
    """Measures one connection between the nodes themselves, or with a prefix of FLOORS a bare relay over it."""
    address = lab.address("n2")
    _, listen = lab.argv("relayed", "LOG", *sizes, CPUS["n2"], f"{prefix}listen", address)
    path, connect = lab.argv("relayed", "LOG", *sizes, CPUS["n1"], f"{prefix}connect", address)
    server = lab.inside("n2", *listen)
    if not server.stdout.readline():
        raise Broken(f"nothing listens at {address}")
    client = lab.inside("n1", *connect)
    workload = Workload(path, client.pid)
    workload.until("done")
    for process in (client, server):
        process.communicate(timeout=10)
    return workload


def over_relay(lab: Lab, sizes: tuple[int, int], kind: str) -> Workload:
    """Measures a parent and its child, once the child has moved."""
    go = lab.work / f"go-{lab.runs}"
    workload: Workload = lab.run("relayed", "LOG", *sizes, CPUS["n1"], kind, go, CPUS["n2"])
    lab.move(Workload(workload.log, int(workload.lines("child")[0][0]), lab=lab), "n2")
    for node, cpu in CPUS.items():
        lab.confine(node, cpu)
    go.touch()
    workload.until("done")
    return workload


def compare(point: str, lab: Lab, megabytes: int, quick: bool) -> Iterator[Row]:
    """The rows of one link."""
    sizes = (megabytes // 4, 1000) if quick else (megabytes, 5000)
    runs: dict[str, list[Workload]] = {kind: [] for kind in ("tcp", *FLOORS, *KINDS)}
    for _ in range(1 if quick else 5):
        runs["tcp"].append(over_tcp(lab, sizes))
        for floor in FLOORS:
            runs[floor].append(over_tcp(lab, sizes, floor))
        for kind in KINDS:
            # A terminal takes 4 KiB at a time.
            runs[kind].append(over_relay(lab, (sizes[0] // 16, sizes[1]) if kind == "terminal" else sizes, kind))

    def values(kind: str, word: str) -> list[float]:
        return [float(run.lines(word)[0][0]) for run in runs[kind]]

    for kind, name in (KINDS | FLOORS).items():
        for way in ("to", "from"):
            yield row(
                point,
                f"{name}, {way} the moved process",
                "MiB/s",
                values(kind, way),
                against="TCP, MiB/s",
                reference=median(values("tcp", way)),
                at_least=LEAST_SHARE,
                goal=f"≥ {LEAST_SHARE}",
            )
        bare = median(values("tcp", "trip"))
        yield row(
            point,
            f"{name}, round trip",
            "µs",
            values(kind, "trip"),
            against="TCP, µs",
            reference=bare,
            at_most=(bare + MOST_EXTRA_US) / bare,
            goal=f"≤ +{MOST_EXTRA_US} µs",
        )


def unlimited(lab: Lab, quick: bool) -> Iterator[Row]:
    """The link as it is."""
    with Lab(lab.dunlin, 2, APART) as own:
        yield from compare("unlimited", own, 512, quick)


def gigabit(lab: Lab, quick: bool) -> Iterator[Row]:
    """A shaped link."""
    with Lab(lab.dunlin, 2, [*APART, "--rate", "1gbit"]) as shaped:
        yield from compare("gigabit", shaped, 128, quick)


def names(lab: Lab, quick: bool) -> Iterator[Row]:
    """Both programs are in Python."""
    program, path = [PYTHON, "-c", (WORKLOADS / "by_name.py").read_text()], "/var/tmp/door"
    with Lab(lab.dunlin, 2, ["--own-files"]) as own:

        def call(node: str) -> list[float]:
            said = own.call("run", "--cwd", "/", "--on", node, "--", *program, "call", path, "200" if quick else "2000")
            return [float(us) for us in said.split()]

        server = own.call("run", "-d", "--cwd", "/", "--", *program, "serve", path).strip()
        own.call("run", "--cwd", "/", "--", "timeout", "20", "sh", "-c", f"until [ -S {path} ]; do sleep 0.1; done")
        native, moved = call("n1"), {"client": call("n2")}
        own.call("move", server, "n2")
        moved |= {"server": call("n1"), "both": call("n2")}
    for who, took in moved.items():
        for figure, value, reference in zip(("new connection", "round trip"), took, native, strict=True):
            yield row("names", f"{figure}, {who} away", "µs", [value], against="both at home, µs", reference=reference)


def watches(lab: Lab, quick: bool) -> Iterator[Row]:
    """The program is in Python."""
    program = [PYTHON, "-c", (WORKLOADS / "watched.py").read_text(), "200" if quick else "2000"]
    with Lab(lab.dunlin, 2, ["--own-files"]) as own:
        home, away = (own.call("run", "--cwd", "/", "--on", node, "--", *program).split() for node in CPUS)
    for figure, value, reference in zip(("a write and its event", "a watch and its removal", "open of a named pipe"), away, home, strict=True):
        yield row("watches", figure, "µs", [float(value)], against="at home, µs", reference=float(reference))


def echoes(lab: Lab, count: int) -> float:
    """The median time from a key to its echo through `dunlin run`, in microseconds."""
    master, slave = pty.openpty()
    command = [lab.dunlin, "--lab", lab.name, "--node", "n1", "run", "-t", "--", "sh", "-c", "stty raw; echo; exec sleep 600"]
    with subprocess.Popen(["setsid", "-c", *command], stdin=slave, stdout=slave, stderr=slave) as run:
        os.read(master, 100)
        took = []
        for _ in range(count):
            began = time.perf_counter()
            os.write(master, b"x")
            os.read(master, 1)
            took.append((time.perf_counter() - began) * 1e6)
        run.kill()
    os.close(master)
    os.close(slave)
    return median(took)


def terminal(lab: Lab, quick: bool) -> Iterator[Row]:
    """The keys and the screen of a terminal pass through pipes, also at the origin."""
    with lab.with_baseline() as labs:
        own, *earlier = zip(*([echoes(one, 1000) for one in labs] for _ in range(2 if quick else 7)), strict=True)
    reference = median(earlier[0]) if earlier else None
    yield row("terminal", "echo of a key", "µs", own, against="baseline, µs" if earlier else "", reference=reference)


def logging_ms(lab: Lab, size: int, count: int) -> float:
    """How long a detached program takes for these writes."""
    began = time.perf_counter()
    lab.call("wait", lab.call("run", "-d", "--", "dd", "if=/dev/zero", f"bs={size}", f"count={count}").strip())
    return (time.perf_counter() - began) * 1e3


def log(lab: Lab, quick: bool) -> Iterator[Row]:
    """The daemon holds the lock of the program's pipe while it writes to the log."""
    with lab.with_baseline() as labs:
        for size, count in ((64, 500_000), (65536, 4096)):
            own, *earlier = zip(*([logging_ms(one, size, count) for one in labs] for _ in range(3 if quick else 7)), strict=True)
            reference = median(earlier[0]) if earlier else None
            yield row("log", f"{count} writes of {size} B", "ms", own, against="baseline, ms" if earlier else "", reference=reference)


def daemons(lab: Lab) -> list[int]:
    """The PIDs of the daemons of n1 and n2."""
    networks = {lab.inside(node, "readlink", "/proc/self/ns/net").communicate()[0].strip() for node in CPUS}
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # It has ended.
            if os.readlink(process / "ns/net") in networks and b"\0node\0" in (process / "cmdline").read_bytes():
                found.append(int(process.name))
    return found


def cpu_seconds(pids: list[int]) -> float:
    """The CPU time of these processes. The clock is that of clock_getcpuclockid(3)."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def idle_percent(lab: Lab, count: int) -> float:
    """The share of a CPU that the daemons use after so many more sleepers have moved."""
    for _ in range(count):
        lab.call("move", lab.call("run", "-d", "--", "sleep", "3600").strip(), "n2", "--wait", "drained")
    pids, seconds = daemons(lab), 10
    time.sleep(3)
    before = cpu_seconds(pids)
    time.sleep(seconds)
    return (cpu_seconds(pids) - before) / seconds * 100


def idle(lab: Lab, quick: bool) -> Iterator[Row]:
    """Each sleeper has a relay for its output."""
    with lab.with_baseline() as labs:
        for count in (0, 100 if quick else 1000):
            own, *earlier = [idle_percent(one, count) for one in labs]
            reference = earlier[0] if earlier else None
            yield row("idle", f"{count} moved sleepers", "% CPU", [own], against="baseline, % CPU" if earlier else "", reference=reference)


if __name__ == "__main__":
    main("relay", __doc__, [unlimited, gigabit, names, watches, terminal, log, idle])
