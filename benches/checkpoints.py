#!/usr/bin/env python3
"""How long `checkpoint`, `hibernate` and `wake` take, against CRIU's dump with a sync and its restore.

    redis  a redis with 1 GiB of values, half of them random and half of them text
    java   a JVM with as much in its heap
    large  the redis with 10 GiB; `quick` leaves it out
    job    a NumPy job that rewrites 1 GiB all the time, with a checkpoint each minute against none

Both write below /var, and read from a cold cache. A wake lasts until the first answer. The time of dunlin's next checkpoint includes
its copy on a second node. Exit code: 0 if nothing broke, 1 otherwise.
"""
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive import criu
from drive.bench import main
from drive.lab import PYTHON, WORKLOADS, Broken, Lab
from drive.report import Row, row

VALUE_BYTES = 8000
MIB = 1 << 20

# A figure, its unit, its keys for dunlin and for CRIU, and the goal for their ratio.
FIGURES = (
    ("pause of a checkpoint", "ms", "pause", "pause", 1 / 20),
    ("the next checkpoint, 1 % changed", "ms", "next", "next", 1 / 2),
    ("its new bytes", "MiB", "next_bytes", "next_bytes", 1 / 20),
    ("a whole save", "ms", "save", "save", 1.0),
    ("on the disk", "MiB", "bytes", "bytes", None),
    ("first answer after a wake", "ms", "wake", "wake", 1 / 10),
    ("the same, against a lazy restore", "ms", "wake", "lazy_wake", 1 / 2),
)

JOB = """
import numpy, sys, time
cells, began = numpy.random.default_rng(1).random((128, 1 << 20)), time.monotonic()
for step in range(int(sys.argv[1]) * 128):
    plane = cells[step % 128]
    numpy.sqrt(plane + cells[step % 128 - 1], out=plane)
print(time.monotonic() - began, cells.sum())
"""


class Server(NamedTuple):
    """Lines for sh, in its directory."""

    start: str
    fill: str
    change: str
    ping: str
    digest: str


def write_commands(path: Path, numbers: range) -> None:
    with path.open("wb") as file:
        for number in numbers:
            key, text = b"key:%d" % number, b'{"user": %d, "state": "active"}, ' % number
            value = os.urandom(VALUE_BYTES) if number % 2 else (text * VALUE_BYTES)[:VALUE_BYTES]
            file.write(b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n" % (len(key), key, len(value), value))


def with_dunlin(lab: Lab, server: Server, directory: str) -> dict[str, float]:
    """Like `criu.sleep`."""

    def ask(line: str) -> bytes:
        return subprocess.run(line, shell=True, cwd=directory, check=True, capture_output=True).stdout

    def timed(*words: str) -> tuple[str, float]:
        os.sync()
        began = time.monotonic()
        return lab.call(*words), (time.monotonic() - began) * 1000

    lab.call("run", "-d", "--name", "server", "--cwd", directory, "--", "sh", "-c", f"exec {server.start}")
    ask(f"until {server.ping}; do sleep 0.05; done; {server.fill}")
    lab.call("checkpoint", "server")
    ask(server.change)
    text, took = timed("checkpoint", "server", "--json")
    point = json.loads(text)
    figures = {"pause": point["pause_ms"], "next": took, "next_bytes": point["new_bytes"]}
    lab.call("checkpoints", "rm", "server")

    digest = ask(server.digest)
    figures["save"] = timed("hibernate", "server")[1]
    [checkpoint] = Path(f"/var/lib/dunlin/lab/{lab.name}/n1.disk/checkpoints").iterdir()
    figures["bytes"] = checkpoint.stat().st_size
    with checkpoint.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    began = time.monotonic()
    lab.call("wake", "server")
    ask(server.ping)
    figures["wake"] = (time.monotonic() - began) * 1000
    if ask(server.digest) != digest:
        raise Broken("the server has other data after its wake")
    lab.call("stop", "server")
    return figures


def measure(lab: Lab, point: str, server: Server, samples: int, work: Path) -> Iterator[Row]:
    turns = [(with_dunlin(lab, server, tempfile.mkdtemp(dir=work)), criu.sleep(*server)) for _ in range(samples)]
    for figure, unit, key, peers_key, most in FIGURES:
        divisor = MIB if unit == "MiB" else 1
        own = [turn[0][key] / divisor for turn in turns]
        peer = median(turn[1][peers_key] / divisor for turn in turns)
        yield row(point, figure, unit, own, against="CRIU", reference=peer, at_most=most, goal=f"≤ {most}" if most else "")


def redis_with(lab: Lab, gibibytes: int) -> Server:
    keys, ask = (gibibytes << 30) // VALUE_BYTES, "redis-cli -s door"
    write_commands(lab.work / "all", range(keys))
    write_commands(lab.work / "some", range(1, keys, 100))
    start = "redis-server --port 0 --unixsocket $PWD/door --save '' --enable-debug-command yes"
    return Server(start, f"{ask} --pipe <{lab.work}/all", f"{ask} --pipe <{lab.work}/some", f"{ask} ping", f"{ask} debug digest")


def redis(lab: Lab, quick: bool) -> Iterator[Row]:
    yield from measure(lab, "redis", redis_with(lab, 1), 1 if quick else 3, lab.work)


def java(lab: Lab, quick: bool) -> Iterator[Row]:
    change, ping, digest = (f"echo {word} | socat -t 60 - UNIX:door" for word in ("change", "ping", "digest"))
    server = Server(f"java {WORKLOADS}/Heap.java 1024", "true", change, ping, digest)
    yield from measure(lab, "java", server, 1 if quick else 3, lab.work)


def large(lab: Lab, quick: bool) -> Iterator[Row]:
    if not quick:
        yield from measure(lab, "large", redis_with(lab, 10), 1, lab.work)


def job(lab: Lab, quick: bool) -> Iterator[Row]:
    def run(rounds: int, *flags: str) -> tuple[float, str]:
        pid = lab.call("run", "-d", "--stay", "--cwd", "/", *flags, "--", PYTHON, "-c", JOB, str(rounds)).strip()
        lab.call("wait", pid)
        seconds, result = lab.call("logs", pid).split()
        return float(seconds), result

    # It ends shortly after its last checkpoint, which is the worst case.
    rounds = round(10 * (75 if quick else 200) / run(10)[0])
    plain, saved = run(rounds), run(rounds, "--name", "job", "--checkpoint", "1m", "--repeat-writes")
    if plain[1] != saved[1]:
        raise Broken("the job has another result with its checkpoints")
    yield row("job", "with a checkpoint each minute", "s", [saved[0]], against="none", reference=plain[0], at_most=1.02, goal="≤ 1.02")


if __name__ == "__main__":
    main("checkpoints", __doc__, (redis, java, large, job))
