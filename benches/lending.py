#!/usr/bin/env python3
"""What `dunlin run --borrow` costs. Each page has two holders.

    pages  the return of a lent page, against a bare fault over TLS; and the rate at which a growing program sends pages away,
           against the drain of a move
    redis  redis with 1 GiB of values and half of that as its limit, against no limit. The clients ask for one tenth of the keys.

Exit code: 0 if nothing broke (a missed goal is a figure, not a failure), 1 otherwise.
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent))
from drive.bench import main
from drive.floor import floor
from drive.lab import Lab
from drive.report import Row, row
from move import drain_rate

KEYS = 1 << 18


def pages(lab: Lab, quick: bool) -> Iterator[Row]:
    """A program fills 768 MiB with a limit of 256 MiB."""
    bare, drains, rates, faults = [], [], [], []
    for _ in range(2 if quick else 5):
        bare.append(floor(lab, False, tls=True)[0])
        drains.append(drain_rate(lab, 512))
        rate, *waits = map(float, lab.call("run", "--memory", "256M", "--borrow", "1G", "--", f"{lab.work}/outgrow", "768").split())
        rates.append(rate)
        faults.append(median(waits))
    yield row("pages", "return of a page", "µs", faults, against="µs, bare over TLS", reference=median(bare), at_most=1.6, goal="≤ 1.6")
    yield row("pages", "sending pages away", "MiB/s", rates, against="MiB/s, the drain", reference=median(drains), at_least=0.5, goal="≥ 0.5")


def redis(lab: Lab, quick: bool) -> Iterator[Row]:
    """Two servers take turns. The first pass of the clients over their keys does not count."""

    def call(program: str, socket: Path, *words: str) -> str:
        return subprocess.run([program, "-s", str(socket), *words], check=True, capture_output=True, text=True).stdout

    sockets = [lab.work / "borrowing", lab.work / "local"]
    for socket, options in zip(sockets, (["--memory", "512M", "--borrow", "2G"], []), strict=True):
        lab.call("run", "-d", *options, "--", "redis-server", "--port", "0", "--unixsocket", str(socket), "--save", "")
        while not socket.exists():
            time.sleep(0.02)
        fill = f"for it = 0, {KEYS - 1} do redis.call('set', string.format('key:%012d', it), string.rep('x', 4000)) end"
        call("redis-cli", socket, "eval", fill, "0")
    rates: list[list[float]] = [[], []]
    for _ in range(4 if quick else 10):
        for socket, samples in zip(sockets, rates, strict=True):
            load = ("--csv", "-n", "200000", "-r", str(KEYS // 10), "get", "key:__rand_int__")
            samples.append(float(call("redis-benchmark", socket, *load).splitlines()[1].split('"')[3]))
    own, local = (it[1:] for it in rates)
    yield row("redis", "GET of a hot tenth", "per s", own, against="all local, per s", reference=median(local), at_least=0.85, goal="≥ 0.85")


if __name__ == "__main__":
    main("lending", __doc__, [pages, redis])
