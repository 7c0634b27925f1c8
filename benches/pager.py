#!/usr/bin/env python3
"""What pages cost on a link of 1 Gbit/s, and what grows with a tree or a cluster.

    alone    a demand fault on a free link while the drain is cut off, against a bare fault over TLS
    queue    a demand fault during the drain, against a bare fault on the idle link; the drain's time against the link's
    text     the bytes that a move of redis with text sends, against `lz4 -1` of its memory, and against CRIU
    memory   the peak memory of a daemon in the drain of a large program, against that of a small one
    forks    the memory of a parent and four workers after a move, and the bytes sent, against the memory before
    workers  the freeze of 50 processes that share 800 sockets, against that of one such process
    nodes    the CPU of an idle node among 32, against one among 3

Exit code: 0 if nothing broke (a missed goal is a figure, not a failure), 1 otherwise.
"""

import json
import math
import random
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drain import cpu_seconds
from drive.bench import main
from drive.criu import move_redis
from drive.floor import floor
from drive.lab import Broken, Lab, Workload
from drive.report import Row, freeze_row, row
from move import drain_rate, faults_of_a_move
from relay import daemons

SLOW = ["--rate", "1gbit"]
LINK_BYTES_PER_MS = 125_000
VALUE_BYTES = 16_000


def goal(against: str, reference: float, most: float) -> dict[str, Any]:
    """The arguments of `row` for an upper bound."""
    return {"against": against, "reference": reference, "at_most": most, "goal": f"≤ {most:.3g}"}


def faults_without_drain(lab: Lab) -> list[float]:
    """The faults of half a second in us. A routing rule drops the bulk, whose connection has sent the most."""
    workload = lab.run("faultmeter", 2048, "LOG", 120)
    lab.move(workload, "n2", wait="resumed")
    # Once half of the memory is there, the remaining faults look sequential, and read ahead.
    time.sleep(0.1)
    listed = lab.inside("n1", "ss", "--tcp", "--info", "--numeric", "--oneline").communicate()[0]
    _, port = max((int(sent), port) for port, sent in re.findall(r":\d+ +\S+:(\d+) .*bytes_sent:(\d+)", listed))
    lab.inside("n1", "ip", "rule", "add", "ipproto", "tcp", "dport", port, "blackhole").communicate()
    time.sleep(0.1)
    since, before = time.time() * 1e3, lab.sent_bytes()
    time.sleep(0.5)
    sent, until = lab.sent_bytes() - before, time.time() * 1e3
    took = [float(us) for us, at in workload.lines("touch") if since < float(at) < until]
    if len(took) < 100 or sent > 2 * 4096 * len(took):
        raise Broken(f"the drain was not cut off alone: {sent} bytes for {len(took)} faults")
    return took


def alone(lab: Lab, quick: bool) -> Iterator[Row]:
    """Both sides of the floor sleep between faults."""
    faults, floors = [], []
    for _ in range(2 if quick else 5):
        floors.append(floor(lab, False, tls=True)[0])
        with Lab(lab.dunlin, 2) as own:
            faults.append(median(faults_without_drain(own)))
    yield row("alone", "demand fault p50, no drain", "us", faults, **goal("bare fault, TLS, us", median(floors), 1.5))


def queue(lab: Lab, quick: bool) -> Iterator[Row]:
    """A program that touches random pages."""
    with Lab(lab.dunlin, 2, SLOW) as slow:
        idle_us = floor(slow, False)[0]
        faults, reports = zip(*(faults_of_a_move(slow) for _ in range(2 if quick else 5)), strict=True)
    yield row("queue", "demand fault p50, 1 Gbit/s", "us", map(median, faults), **goal("idle link, us", idle_us, 3))
    drains = [report["drained_ms"] - report["resumed_ms"] for report in reports]
    yield row("queue", "its drain", "ms", drains, against="the link, ms", reference=(512 << 20) / LINK_BYTES_PER_MS)


def tasks(marker: str) -> Iterator[Path]:
    """The /proc directories of the processes whose command line has this text."""
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            if marker.encode() in (directory / "cmdline").read_bytes():
                yield directory
        except OSError:
            continue


def lz4_bytes(process: Path, scratch: Path) -> int:
    """What `lz4 -1` makes of the writable private memory of a process."""
    ranges = re.findall(r"^(\w+)-(\w+) rw-p", (process / "maps").read_text(), re.MULTILINE)
    with subprocess.Popen(["lz4", "-1qf", "-", scratch], stdin=subprocess.PIPE) as lz4, open(process / "mem", "rb", 0) as memory:
        assert lz4.stdin
        for start, end in ranges:
            memory.seek(int(start, 16))
            while left := int(end, 16) - memory.tell():
                lz4.stdin.write(memory.read(min(left, 1 << 20)))
    return scratch.stat().st_size


def criu(mode: str, commands: Path, sent: int, took_ms: float) -> Iterator[Row]:
    """dunlin's figures against those of CRIU for the same data."""
    its_bytes, its_ms = move_redis(mode, commands)
    yield row("text", "sent for redis", "MiB", [sent / 2**20], against=f"CRIU {mode}, MiB", reference=its_bytes / 2**20)
    yield row("text", "its move", "ms", [took_ms], against=f"CRIU {mode}, ms", reference=its_ms)


def text(lab: Lab, quick: bool) -> Iterator[Row]:
    """The values are pieces of Python's library."""
    sources = b"".join(path.read_bytes() for path in sorted(Path(random.__file__).parent.glob("*.py")))
    mebibytes, chance = 256 if quick else 1024, random.Random(1)
    with Lab(lab.dunlin, 2, SLOW) as slow:
        server = ["redis-server", "--save", "", "--set-proc-title", "no", "--dir", str(slow.work)]
        redis = Workload(None, int(slow.call("run", "-d", "--", *server, "--enable-debug-command", "yes")), lab=slow)
        with open(lab.work / "commands", "wb") as commands:
            for key in range((mebibytes << 20) // VALUE_BYTES):
                at = chance.randrange(len(sources) - VALUE_BYTES)
                commands.write(b"*3\r\n$3\r\nSET\r\n$8\r\n%08d\r\n$%d\r\n%s\r\n" % (key, VALUE_BYTES, sources[at : at + VALUE_BYTES]))
        slow.call("run", "--", "sh", "-c", f"redis-cli --pipe <{lab.work}/commands")
        digest, before = slow.call("run", "--", "redis-cli", "debug", "digest"), slow.sent_bytes()
        report = slow.move(redis, "n2")
        sent = slow.sent_bytes() - before
        if slow.call("run", "--", "redis-cli", "debug", "digest", node="n2") != digest:
            raise Broken("redis has other data after its move")
        # Its surrogate has the same command line.
        moved = max(tasks(f"--dir\0{slow.work}"), key=lambda task: int((task / "statm").read_text().split()[1]))
        peer = lz4_bytes(moved, slow.work / "memory.lz4")
    yield row("text", f"sent for redis, {mebibytes} MiB", "MiB", [sent / 2**20], **goal("lz4 -1, MiB", peer / 2**20, 1.2))
    plain_ms = (report["pages_faulted"] + report["pages_pushed"]) * 4096 / LINK_BYTES_PER_MS
    yield row("text", "its move", "ms", [report["drained_ms"]], against="the link, uncompressed, ms", reference=plain_ms)
    for mode in ("lazy", "copy"):
        yield from criu(mode, lab.work / "commands", sent, report["drained_ms"])


def memory(lab: Lab, quick: bool) -> Iterator[Row]:
    """Each size has new daemons."""

    def peak_mib(mebibytes: int) -> float:
        with Lab(lab.dunlin, 2) as own:
            drain_rate(own, mebibytes)
            statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in daemons(own))
        return max(map(int, re.findall(r"VmHWM:\s+(\d+)", statuses))) / 1024

    large = 2048 if quick else 8192
    yield row("memory", f"a daemon's peak, {large} MiB", "MiB", [peak_mib(large)], against="with 128 MiB", reference=peak_mib(128))


def move_tree(lab: Lab, tree: Workload, to: str, mode: str = "demand") -> dict[str, Any]:
    """The report about the tree's root."""
    reports = json.loads(lab.call("move", str(tree.pid), to, "--tree", "--mode", mode, "--wait", "drained", "--json"))
    return dict(reports[0] if isinstance(reports, list) else reports)


def forks(lab: Lab, quick: bool) -> Iterator[Row]:
    """A page that n processes share counts 1/n for each."""

    def mebibytes() -> float:
        rollups = "".join((task / "smaps_rollup").read_text() for task in tasks(str(tree.log)))
        return sum(map(int, re.findall(r"Pss_Anon: +(\d+)", rollups))) / 1024

    tree = lab.run("workers.py", "LOG", 5, 0, 64)
    before, sent = mebibytes(), lab.sent_bytes()
    move_tree(lab, tree, "n2", "auto")
    time.sleep(1)  # The keepers end.
    yield row("forks", "memory of a moved tree", "MiB", [mebibytes()], **goal("before, MiB", before, 1.15))
    yield row("forks", "sent for it", "MiB", [(lab.sent_bytes() - sent) / 2**20], against="before, MiB", reference=before)


def workers(lab: Lab, quick: bool) -> Iterator[Row]:
    """The same tree without sockets shows what the processes alone cost."""

    def moves(processes: int, sockets: int) -> list[dict[str, Any]]:
        with Lab(lab.dunlin, 2) as own:
            tree = own.run("workers.py", "LOG", processes, sockets, 0)
            return [move_tree(own, tree, to) for to in ["n2", "n1"] * (1 if quick else 3)]

    one, many = (freeze_row("workers", name, [moves(*shape)], None) for name, shape in [("one process, 800 sockets", (1, 800)), ("50 without sockets", (50, 0))])
    yield from (one, many)
    reports = moves(50, 800)
    freezes, steps = [report["freeze_ms"] for report in reports], freeze_row("", "", [reports], None).note
    yield row("workers", "50 that share 800 sockets", "ms", freezes, note=steps, **goal("one process, ms", one.value, 3))


def nodes(lab: Lab, quick: bool) -> Iterator[Row]:
    """The goal is the ratio of the logarithms."""
    seconds = 5 if quick else 20
    with Lab(lab.dunlin, 32) as large:
        time.sleep(10)
        before = [cpu_seconds(one) for one in (large, lab)]
        time.sleep(seconds)
        many, few = ((cpu_seconds(one) - then) * 100 / seconds / one.nodes for one, then in zip((large, lab), before, strict=True))
    yield row("nodes", "an idle node among 32", "% CPU", [many], **goal("among 3, %", few, math.log(32, 3)))


if __name__ == "__main__":
    main("pager", __doc__, (alone, queue, text, memory, forks, workers, nodes))
