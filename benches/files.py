#!/usr/bin/env python3
"""What the files of n1 cost a program on n2. Each node has files of its own.

    unlimited  one stream of reads or writes of 1 MiB, against one plain TCP connection on the link of a lab
    gigabit    the same on a link of 1 Gbit/s
    tools      Python's start, `git status` and `make`, against the same command on n1
    freeze     the freeze of a program with an open log, against that in a lab whose nodes share all files

Exit code: 0 if nothing broke (a missed goal is a figure, not a failure), 1 otherwise.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive.bench import main
from drive.lab import PYTHON, Lab
from drive.report import Row, freeze_row, row
from relay import over_tcp

OWN_FILES = ["--own-files"]
TIMED = """import subprocess, sys, time
began = time.perf_counter()
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
print(time.perf_counter() - began)"""
STREAM = """import os, sys, time
file, block, began = os.open('stream', os.O_RDWR | os.O_CREAT), bytes(1 << 20), time.perf_counter()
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


def on(lab: Lab, node: str, *argv: str) -> str:
    """Runs a command with the files of n1, and returns its output."""
    output: str = lab.call("run", "--on", node, "--cwd", "/var/tmp", "--", *argv)
    return output


def streams(point: str, lab: Lab, megabytes: int, share: float, quick: bool) -> Iterator[Row]:
    """The rows of one link."""
    rates: dict[str, list[float]] = {"writing": [], "reading": []}
    bare = []
    for _ in range(1 if quick else 5):
        bare.append(float(over_tcp(lab, (megabytes, 10)).lines("to")[0][0]))
        for way, values in rates.items():
            values.append(float(on(lab, "n2", PYTHON, "-c", STREAM, way, str(megabytes))))
    for way, values in rates.items():
        yield row(point, way, "MiB/s", values, against="TCP, MiB/s", reference=median(bare), at_least=share, goal=f"≥ {share}")


def unlimited(lab: Lab, quick: bool) -> Iterator[Row]:
    """The link as it is."""
    with Lab(lab.dunlin, 2, OWN_FILES) as apart:
        yield from streams("unlimited", apart, 256, 0.5, quick)


def gigabit(lab: Lab, quick: bool) -> Iterator[Row]:
    """A shaped link."""
    with Lab(lab.dunlin, 2, [*OWN_FILES, "--rate", "1gbit"]) as shaped:
        yield from streams("gigabit", shaped, 64, 0.8, quick)


def tools(lab: Lab, quick: bool) -> Iterator[Row]:
    """Commands that use many small files."""
    with Lab(lab.dunlin, 2, OWN_FILES) as apart:
        on(apart, "n1", "sh", "-ec", PROJECT)
        for name, argv in TOOLS.items():
            took: dict[str, list[float]] = {"n1": [], "n2": []}
            for _ in range(2 if quick else 4):
                for node, values in took.items():
                    values.append(float(on(apart, node, PYTHON, "-c", TIMED, *argv)) * 1e3)
            # The first run has filled the caches.
            away, home = took["n2"][1:], median(took["n1"][1:])
            yield row("tools", name, "ms", away, against="on n1, ms", reference=home, at_most=MOST_SLOWDOWN, goal=f"≤ {MOST_SLOWDOWN}")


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


if __name__ == "__main__":
    main("files", __doc__, [unlimited, gigabit, tools, freeze])
