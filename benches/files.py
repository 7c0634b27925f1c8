#!/usr/bin/env python3
"""What the files of n1 cost a program on n2. Each node has files of its own.

    unlimited  one stream of reads or writes of 1 MiB, against a bare TLS stream into fresh memory
    gigabit    the same on a link of 1 Gbit/s, against one plain TCP connection
    tools      Python's start, `git status` and `make`, against the same command on n1; and there through bindfs, a bare FUSE
    rereads    random reads of a file that the program also writes
    home       the same commands on n1 while n2 caches their files, against a lab in which no program has left
    names      the memory of both file services after a program has looked at a million names
    freeze     the freeze of a program with an open log, against that in a lab whose nodes share all files
    mapped     commits to SQLite in WAL mode in a volume, by one node and by two; and the freeze of such a program

Exit code: 0 if nothing broke (a missed goal is a figure, not a failure), 1 otherwise.
"""

import contextlib
import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive.bench import main
from drive.lab import PYTHON, Lab
from drive.report import Row, freeze_row, row
from move import stream

OWN_FILES = ["--own-files"]
TIMED = """import subprocess, sys, time
began = time.perf_counter()
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
print(time.perf_counter() - began)"""
STREAM = """import os, sys, time
file, block, began = os.open('stream', os.O_WRONLY | os.O_CREAT if sys.argv[1] == 'writing' else 0), bytes(1 << 20), time.perf_counter()
for _ in range(int(sys.argv[2])):
    assert (os.write(file, block) if sys.argv[1] == 'writing' else len(os.read(file, len(block)))) == len(block)
print(int(sys.argv[2]) / (time.perf_counter() - began))"""
PROJECT = """for n in $(seq 500); do echo $n >text$n; done
for n in 1 2 3 4; do printf '#include <stdio.h>\\nint part%s(void) { return puts(""); }\\n' $n >part$n.c; done
git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm a"""
TOOLS = {
    "Python's start": [PYTHON, "-c", "import argparse, json, logging"],
    "git status, 500 files": ["git", "status"],
    "make, 4 files": ["make", "-B", "part1.o", "part2.o", "part3.o", "part4.o"],
}
MOST_SLOWDOWN = 1.5
# FUSE without a network: all of n1 on n1, with caches that nothing keeps right.
MIRROR = """mkdir /var/tmp/mirror; bindfs -o kernel_cache,attr_timeout=600,entry_timeout=600,negative_timeout=600 / /var/tmp/mirror
for place in dev proc; do mount --rbind /$place /var/tmp/mirror/$place; done"""
# A lab's own files are an overlay, on which new files are not cached.
WORK = "/var/tmp/work"
# A file is cached once it has not changed for a second.
QUIET_SECONDS = 1.2
# A missing name is cached once no other node has changed its directory for a minute.
LONG_QUIET_SECONDS = 61
REREADS = """import os, random, time
file = os.open('table', os.O_RDWR)
for seconds in (3, 1):
    count, began = 0, time.perf_counter()
    while time.perf_counter() < began + seconds:
        count += 1
        block = os.pread(file, 4096, random.randrange(256) * 4096)
        if count % 100 == 0: os.pwrite(file, block, 0)
print((time.perf_counter() - began) / count * 1e6)"""
NAMES = """import os, sys
for directory in range(int(sys.argv[2]) // 500):
    if sys.argv[1] == 'make': os.mkdir(str(directory))
    for name in range(500): (os.mknod if sys.argv[1] == 'make' else os.stat)(f'{directory}/{name}')"""
OPENS = "import sqlite3, time; base = sqlite3.connect('base', timeout=60, isolation_level=None); base.execute('pragma synchronous=off')\n"
COMMITS = """count, began = 0, time.perf_counter()
while time.perf_counter() < began + 2: count += base.execute('update counter set n = n + 1').rowcount
print(count / (time.perf_counter() - began))"""


def on(lab: Lab, node: str, *argv: str) -> str:
    """Runs a command with the files of n1, and returns its output."""
    output: str = lab.call("run", "--on", node, "--cwd", WORK, "--", *argv)
    return output


def furnish(lab: Lab, script: str = "") -> None:
    """Makes the working directory on n1, and runs a script there."""
    lab.call("run", "--", "sh", "-ec", f"mkdir {WORK}; mount -t tmpfs -o nr_inodes=0 tmpfs {WORK}; cd {WORK}; {script}")
    time.sleep(QUIET_SECONDS)


def services(lab: Lab, node: str) -> list[Path]:
    """The directory in /proc of a node's file service, if it has one."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "comm").read_text() == "dunlin-files\n" and f"/{lab.name}/{node}" in (process / "cgroup").read_text():
                found.append(process)
    return found


def calls(lab: Lab) -> int:
    """How many TCP segments with data the file service of n2 has sent. A small call is one."""
    (service,) = services(lab, "n2")
    listed = subprocess.run(["nsenter", f"--net={service}/ns/net", "ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout
    return sum(int(count) for count in re.findall(rf"pid={service.name},.*data_segs_out:(\d+)", listed))


def streams(point: str, lab: Lab, megabytes: int, share: float, floor: str, quick: bool) -> Iterator[Row]:
    """The rows of one link."""
    rates: dict[str, list[float]] = {"writing": [], "reading": []}
    bare = []
    furnish(lab)
    for _ in range(1 if quick else 5):
        bare.append(stream(lab, megabytes, *["tls"] * (floor == "TLS")))
        for way, values in rates.items():
            values.append(float(on(lab, "n2", PYTHON, "-c", STREAM, way, str(megabytes))))
            time.sleep(QUIET_SECONDS)
    for way, values in rates.items():
        yield row(point, way, "MiB/s", values, against=f"{floor}, MiB/s", reference=median(bare), at_least=share, goal=f"≥ {share}")


def unlimited(lab: Lab, quick: bool) -> Iterator[Row]:
    """The link as it is."""
    with Lab(lab.dunlin, 2, OWN_FILES) as apart:
        yield from streams("unlimited", apart, 256, 0.5, "TLS", quick)


def gigabit(lab: Lab, quick: bool) -> Iterator[Row]:
    """A shaped link."""
    with Lab(lab.dunlin, 2, [*OWN_FILES, "--rate", "1gbit"]) as shaped:
        yield from streams("gigabit", shaped, 64, 0.8, "TCP", quick)


def tools(lab: Lab, quick: bool) -> Iterator[Row]:
    """Commands that use many small files."""
    with Lab(lab.dunlin, 2, OWN_FILES) as apart:
        furnish(apart, PROJECT)
        # Git reads the files again that are as new as its index.
        on(apart, "n1", "git", "status")
        on(apart, "n2", "true")
        on(apart, "n1", "sh", "-ec", MIRROR)
        time.sleep(QUIET_SECONDS if quick else LONG_QUIET_SECONDS)

        def timed(node: str, argv: list[str]) -> tuple[float, int]:
            before = calls(apart)
            return float(on(apart, node, PYTHON, "-c", TIMED, *argv)) * 1e3, calls(apart) - before

        rounds = range(3 if quick else 10)
        alone = {name: [timed("n2", argv) for _ in rounds] for name, argv in TOOLS.items()}
        for name, argv in TOOLS.items():
            turns = [(timed("n1", argv)[0], timed("n2", argv)) for _ in rounds]
            home = median(took for took, _ in turns[1:])
            # The first run has filled the caches.
            for title, (first, *warm) in ((name, alone[name]), ("the same in turns with n1", [run for _, run in turns])):
                note = f"{median(trips for _, trips in warm):.0f} calls with those of the timer; the first run: {first[0]:.0f} ms, {first[1]} calls"
                away, goal = [took for took, _ in warm], f"≤ {MOST_SLOWDOWN}"
                yield row("tools", title, "ms", away, against="on n1, ms", reference=home, at_most=MOST_SLOWDOWN, goal=goal, note=note)
            mirrored = ["unshare", "--root", "/var/tmp/mirror", "--wd", WORK, PYTHON, "-c", TIMED, *argv]
            bare = [float(on(apart, "n1", *mirrored)) * 1e3 for _ in rounds]
            yield row("tools", "the same through bindfs", "ms", bare[1:], against="on n1, ms", reference=home)


def rereads(lab: Lab, quick: bool) -> Iterator[Row]:
    """Reads of 4 KiB in a file of 1 MiB, with a write after every hundredth."""
    with Lab(lab.dunlin, 2, OWN_FILES) as apart:
        furnish(apart, "head -c 1M /dev/urandom >table")
        yield row("rereads", "a read", "µs", [float(on(apart, "n2", PYTHON, "-c", REREADS)) for _ in range(1 if quick else 5)])


def home(lab: Lab, quick: bool) -> Iterator[Row]:
    """What watches and leases cost a program that stays."""
    with Lab(lab.dunlin, 2, OWN_FILES) as watched, Lab(lab.dunlin, 2, OWN_FILES) as alone:
        for one in (watched, alone):
            furnish(one, PROJECT)
        for name, argv in TOOLS.items():
            took: dict[Lab, list[float]] = {watched: [], alone: []}
            for turn in range(3 if quick else 40):
                if turn % 10 == 0:
                    on(watched, "n2", *argv)
                for one, values in took.items():
                    values.append(float(on(one, "n1", PYTHON, "-c", TIMED, *argv)) * 1e3)
            yield row("home", name, "ms", took[watched], against="alone, ms", reference=median(took[alone]), at_most=1.02, goal="≤ 1.02")


def names(lab: Lab, quick: bool) -> Iterator[Row]:
    """The peak of resident memory."""
    count = 20_000 if quick else 1_000_000
    with Lab(lab.dunlin, 2, OWN_FILES) as apart:
        furnish(apart)
        for node, step in (("n1", "make"), ("n2", "look")):
            on(apart, node, PYTHON, "-c", NAMES, step, str(count))
        for node, role in (("n1", "server"), ("n2", "client")):
            peaks = [re.findall(r"VmHWM:\s*(\d+)", (one / "status").read_text())[0] for one in services(apart, node)]
            yield row("names", f"the {role} after {count:,} names", "MiB", [int(peak) / 1024 for peak in peaks])


def freeze(lab: Lab, quick: bool) -> Iterator[Row]:
    """Moves away from the files and back."""
    program = [PYTHON, "-c", "import time; log = open('log', 'a'); time.sleep(1000)"]
    with Lab(lab.dunlin, 3, OWN_FILES) as apart:
        labs = [apart, lab]
        pids = [one.call("run", "-d", "--cwd", str(one.work) if one is lab else "/var/tmp", "--", *program).strip() for one in labs]
        reports: list[list[object]] = [[], []]
        for node in ["n2", "n1"] * (3 if quick else 10):
            for one, pid, some in zip(labs, pids, reports, strict=True):
                some.append(json.loads(one.call("move", pid, node, "--mode", "demand", "--json")))
        yield freeze_row("freeze", "python3 with a log", [some[2:] for some in reports], 1.1)


def mapped(lab: Lab, quick: bool) -> Iterator[Row]:
    """Two processes write to one database."""
    with Lab(lab.dunlin, 3, OWN_FILES) as apart, ThreadPoolExecutor() as pool:

        def rates(*nodes: str) -> list[float]:
            return [sum(pool.map(lambda node: float(on(apart, node, PYTHON, "-c", OPENS + COMMITS)), nodes)) for _ in range(1 if quick else 5)]

        furnish(apart, "sqlite3 base 'pragma journal_mode=wal; create table counter as select 0 as n'")
        native = median(rates("n1", "n1"))
        apart.call("run", "-d", "--volume", WORK, "--cwd", "/", "--", "sleep", "1000")
        for nodes in (("n1", "n1"), ("n2", "n2"), ("n2", "n3")):
            yield row("mapped", " and ".join(nodes), "commits/s", rates(*nodes), against="a plain directory", reference=native)
        freezes = []
        for ending in ("", "base.close(); "):
            program = f"{OPENS}base.execute('update counter set n = 0'); {ending}time.sleep(1000)"
            pid = apart.call("run", "-d", "--cwd", WORK, "--", PYTHON, "-c", program).strip()
            time.sleep(QUIET_SECONDS)
            moves = [apart.call("move", pid, node, "--mode", "demand", "--json") for node in ["n2", "n1"] * (2 if quick else 10)]
            freezes.append([json.loads(one)["freeze_ms"] for one in moves])
        yield row("mapped", "freeze with an open database", "ms", freezes[0], against="closed, ms", reference=median(freezes[1]))


if __name__ == "__main__":
    main("files", __doc__, [unlimited, gigabit, tools, rereads, home, names, freeze, mapped])
