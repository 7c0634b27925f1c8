#!/usr/bin/env python3
"""What the daemons of three nodes cost while nothing happens: their threads, and how often those wake.

    empty    without programs
    sleeper  with a sleeping program, at home and after a move
    volume   with a volume and its sleeping program
    native   without programs, and with a plain tmpfs as /dev/shm, as on a kernel before 6.9

A wake is a voluntary context switch of a thread. Threads that end during the measurement are not seen. Each daemon is a
sample, and the goals are for the worst. `quick` measures for 10 s, not 60. Exit code: 0 if nothing broke, 1 otherwise.
"""
import json
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive.bench import main
from drive.lab import Lab
from drive.report import Row, row

MOST_THREADS = 25
MOST_WAKES = 20
SETTLING_SECONDS = 8
SLEEP = ("--", "sleep", "86400")


def switches(pid: int) -> dict[str, int]:
    """The voluntary context switches of each thread."""
    counts = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            counts[task.name] = int((task / "status").read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])
    return counts


def measure(lab: Lab, quick: bool, point: str, case: str = "") -> Iterator[Row]:
    """The threads and the wakes of all daemons."""
    status = json.loads(lab.command("lab", "status", "--name", lab.name, "--json"))
    daemons, seconds = [node["daemon_pid"] for node in status["nodes"]], 10 if quick else 60
    time.sleep(SETTLING_SECONDS)
    before = {pid: switches(pid) for pid in daemons}
    time.sleep(seconds)
    after = {pid: switches(pid) for pid in daemons}
    threads = [float(len(after[pid])) for pid in daemons]
    wakes = [sum(count - before[pid].get(tid, 0) for tid, count in after[pid].items()) / seconds for pid in daemons]
    for figure, unit, values, most in (("threads", "", threads, MOST_THREADS), ("wakes", "/s", wakes, MOST_WAKES)):
        yield row(point, figure + case, unit, values, ratio=max(values), at_most=most, goal=f"<= {most}")


def empty(lab: Lab, quick: bool) -> Iterator[Row]:
    """No program has ever run."""
    yield from measure(lab, quick, "empty")


def sleeper(lab: Lab, quick: bool) -> Iterator[Row]:
    """After the move, relays carry the program's output home."""
    pid = lab.call("run", "-d", *SLEEP).strip()
    yield from measure(lab, quick, "sleeper", ", at home")
    lab.call("move", pid, "n2")
    yield from measure(lab, quick, "sleeper", ", moved")


def volume(lab: Lab, quick: bool) -> Iterator[Row]:
    """All nodes have mounted the volume."""
    with Lab(lab.dunlin, 3, ["--own-files"]) as apart:
        apart.call("run", "-d", "--cwd", "/", "--volume", "/srv/volume", *SLEEP)
        yield from measure(apart, quick, "volume")


def native(lab: Lab, quick: bool) -> Iterator[Row]:
    """Such a node lists its /dev/shm for the others."""
    with Lab(lab.dunlin, 3, ["--native-shm", "n1,n2,n3"]) as plain:
        yield from measure(plain, quick, "native")


if __name__ == "__main__":
    main("idle", __doc__, (empty, sleeper, volume, native))
