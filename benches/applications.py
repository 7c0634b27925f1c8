"""What whole applications feel of a drain with default options, over 1 Gbit/s, until 10 s after its end.

    postgres   PostgreSQL with 50 clients and 300 MB of tables in a volume
    container  the same in a container
    mirrored   the same on a mirror, against the baseline on a plain volume
    reconnect  the same with 30 transactions a second, each on a new connection, against lasting connections
    large      the same with ten times the data
    mariadb    MariaDB with O_DIRECT and as much data, against PostgreSQL
    busy       the rate of four clients of PostgreSQL that never rest while the volume is copied, against that before
    redis      redis with 1 GiB, and its log in a volume
    java       a JVM with 200 threads and 1 GiB
    workers    the freeze of 50 processes that share 800 sockets, against that of one such process
    owner      a writer's longest wait while its volume of 100,000 files changes its owner, against one of 100 files
    files      a drain of 500,000 files, against 50,000
    forks      the memory of forked workers after a drain and after their return, plain and in a container
    forecast   the forecasts of `can-move` that lie within a factor of 1.5 of the reported pause
    gap        the longest gap of one process on a free link, against CRIU's lazy migration

The baseline is the last release. CRIU dumps the memory of an idle server, copies it over 1 Gbit/s, and restores it.
With --quick, each figure has one sample, of the full size. Exit code: 0 if nothing broke, 1 otherwise.
"""

import functools
import json
import random
import re
import time
from collections.abc import Callable, Iterator
from statistics import median

from drive import criu
from drive.bench import main
from drive.cluster import LINK_BYTES_PER_SECOND, PLAIN_VOLUME, VOLUME, Cluster, Drain, mirror
from drive.lab import PYTHON, WORKLOADS, Broken, Lab
from drive.outside import addresses, client, run
from drive.postgres import SCALE, Postgres, criu_ms
from drive.report import Row, row
from move import own_gap, peer_gap
from pager import goal, tasks, workers

DATABASE_GOALS = {"slowest": 1 / 6, "freeze_ms": 1 / 2}
KEYS = 1 << 18
VALUE_BYTES = 4000
ROWS = 2_000_000
ACCOUNTS = f"""create database bank; use bank; create table accounts (id int primary key, balance int, filler char(100));
insert into accounts select seq, 0, '' from seq_1_to_{ROWS}"""
WRITER = """import os, signal, sys, time
file, waits = os.open(sys.argv[1] + "/log", os.O_WRONLY | os.O_CREAT), []
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(print(waits)))
while True:
    began = time.monotonic()
    os.write(file, b"line")
    time.sleep(0.002)
    waits.append([time.time(), (time.monotonic() - began) * 1e3 - 2])"""
FORKER = """import os, time
memory = os.urandom(128 << 20)
all(os.fork() for _ in range(4))
time.sleep(86400)"""

FORECAST_PROGRAMS = (
    ("hold", 16, "LOG", 3600),
    ("hold", 512, "LOG", 3600),
    ("sweep", 128, "LOG", 3600),
    ("crowd", "vmas", 300, "LOG", 3600),
    ("crowd", "threads", 200, "LOG", 3600),
    ("workers.py", "LOG", 20, 100, 16),
)


def samples(quick: bool) -> range:
    return range(1 if quick else 3)


def slowest(point: str, drains: list[Drain], **held: object) -> Row:
    note = f"{median(one.late for one in drains):.0f} took over 100 ms; "
    note += f"the slowest in 4 s before the drain: {median(one.slowest_before for one in drains):.1f} ms"
    made: Row = row(point, "slowest answer", "ms", [one.slowest for one in drains], note=note, **held)
    return made


def compared(point: str, own: list[Drain], old: list[Drain], goals: dict[str, float]) -> Iterator[Row]:
    """The figures of drains against those of the baseline, and their time against the link's."""

    def held(field: str) -> dict[str, object]:
        if not old:
            return {}
        theirs = median(getattr(one, field) for one in old)
        return goal("baseline", theirs, goals[field]) if field in goals else {"against": "baseline", "reference": theirs}

    seconds, link = [one.seconds for one in own], median(one.sent_bytes for one in own) / LINK_BYTES_PER_SECOND
    yield slowest(point, own, **held("slowest"))
    yield row(point, "freeze", "ms", [one.freeze_ms for one in own], **held("freeze_ms"))
    yield row(point, "the whole drain", "s", seconds, **held("seconds"))
    yield row(point, "the whole drain", "s", seconds, **goal("the link for what was sent", link, 1.3))


@functools.cache
def drained_postgres(
    dunlin: str, scale: int, in_container: bool, _sample: int, storage: tuple[str, ...] = PLAIN_VOLUME
) -> tuple[Drain, int]:
    """A drain, and the size of the server. Several points use the same samples."""
    with Cluster(dunlin) as cluster:
        server = Postgres(cluster, scale, in_container=in_container, storage=storage)
        size = server.size()
        run("sync")
        with server.load() as answers:
            drain = cluster.drain()
    return drain.note(answers), size


def ordinary(lab: Lab, quick: bool) -> list[Drain]:
    return [drained_postgres(lab.dunlin, SCALE, False, sample)[0] for sample in samples(quick)]


def database(point: str, lab: Lab, quick: bool, in_container: bool) -> Iterator[Row]:
    own, sizes = zip(*(drained_postgres(lab.dunlin, SCALE, in_container, at) for at in samples(quick)), strict=True)
    old = [drained_postgres(lab.baseline, SCALE, in_container, at)[0] for at in samples(quick) if lab.baseline]
    yield from compared(point, list(own), old, DATABASE_GOALS)
    link = goal("the link for files and buffers", median(sizes) / LINK_BYTES_PER_SECOND, 1.3)
    yield row(point, "the whole drain", "s", [one.seconds for one in own], **link)


def postgres(lab: Lab, quick: bool) -> Iterator[Row]:
    yield from database("postgres", lab, quick, False)
    try:
        yield slowest("postgres", ordinary(lab, quick), against="CRIU", reference=criu_ms(SCALE))
    except Broken as failure:
        # Without CAP_SYS_RESOURCE, it cannot dump the processes of another user.
        yield slowest("postgres", ordinary(lab, quick), against=f"CRIU has failed: {str(failure).splitlines()[-1]}")


def container(lab: Lab, quick: bool) -> Iterator[Row]:
    yield from database("container", lab, quick, True)


def mirrored(lab: Lab, quick: bool) -> Iterator[Row]:
    own = [drained_postgres(lab.dunlin, SCALE, False, at, mirror("3G"))[0] for at in samples(quick)]
    old = [drained_postgres(lab.baseline, SCALE, False, at)[0] for at in samples(quick) if lab.baseline]
    yield from compared("mirrored", own, old, DATABASE_GOALS)


def reconnect(lab: Lab, quick: bool) -> Iterator[Row]:
    def drained(dunlin: str, *options: str) -> Drain:
        with Cluster(dunlin) as cluster:
            server = Postgres(cluster)
            run("sync")
            with server.load(("-c", 50, "-R", 30, *options)) as answers:
                drain: Drain = cluster.drain()
        return drain.note(answers)

    lasting, new = ([drained(lab.dunlin, *options) for _ in samples(quick)] for options in ([], ["-C"]))
    yield slowest("reconnect", new, **goal("lasting connections", median(one.slowest for one in lasting), 1.5))
    yield from compared("reconnect", new, [drained(lab.baseline, "-C") for _ in samples(quick) if lab.baseline], {})


def large(lab: Lab, quick: bool) -> Iterator[Row]:
    small, (drain, size) = ordinary(lab, quick), drained_postgres(lab.dunlin, 10 * SCALE, False, 0)
    yield slowest("large", [drain], **goal("a tenth", median(one.slowest for one in small), 1.5))
    yield row("large", "freeze", "ms", [drain.freeze_ms], **goal("a tenth", median(one.freeze_ms for one in small), 1.5))
    link = goal("the link for files and buffers", size / LINK_BYTES_PER_SECOND, 1.3)
    yield row("large", "the whole drain", "s", [drain.seconds], **link)


def mariadb(lab: Lab, quick: bool) -> Iterator[Row]:
    def drained() -> Drain:
        settings = ["--no-defaults", "--user=root", f"--datadir={VOLUME}", "--innodb-flush-method=O_DIRECT", "--innodb-buffer-pool-size=512M"]
        with Cluster(lab.dunlin) as cluster:
            cluster.shell(f"mariadb-install-db {' '.join(settings)}")
            cluster.start("--volume", VOLUME, "--", "mariadbd", *settings, "--skip-grant-tables", "--skip-name-resolve", f"--socket={VOLUME}/socket")
            address = await_port(cluster, 3306)
            client(cluster, "mariadb", "-h", address, "-e", ACCOUNTS)
            run("sync")
            with cluster.client(PYTHON, WORKLOADS / "sql_client.py", address, ROWS, 50) as asker:
                drain: Drain = cluster.drain()
                return drain.note(json.loads(asker.communicate(timeout=120)[0]))

    own, others = [drained() for _ in samples(quick)], ordinary(lab, quick)
    yield slowest("mariadb", own, **goal("PostgreSQL", median(one.slowest for one in others), 1.5))
    yield row("mariadb", "freeze", "ms", [one.freeze_ms for one in own])


def busy(lab: Lab, quick: bool) -> Iterator[Row]:
    def share(dunlin: str) -> float:
        with Cluster(dunlin) as cluster:
            server = Postgres(cluster)
            run("sync")
            with server.load(("-c", 4)) as answers:
                drain = cluster.drain(0)
        before = sum(drain.began - 4 < at < drain.began for at, _ in answers) / 4
        during = sum(drain.began < at < drain.began + drain.seconds for at, _ in answers) / drain.seconds
        return float(during / before)

    own, old = ([share(build) for _ in samples(quick) if build] for build in (lab.dunlin, lab.baseline))
    note = f"baseline {median(old):.2f}" if old else ""
    yield row("busy", "transactions in a drain, of those before", "", own, ratio=median(own), at_least=0.8, goal="≥ 0.8", note=note)


def await_port(cluster: Cluster, port: int = 6379) -> str:
    """Waits for a server, by default at the port of redis, and returns its address."""
    address: str = addresses(cluster)[0]
    client(cluster, "timeout", 60, "bash", "-c", f"until : </dev/tcp/{address}/{port}; do sleep 0.1; done")
    return address


def store(point: str, lab: Lab, quick: bool, start: Callable[[Cluster], int], peer: Callable[[], int]) -> Iterator[Row]:
    """A server for store_client.py, with this build and a baseline. `start` returns the number of connections that it is to get."""

    def drained(dunlin: str) -> Drain:
        with Cluster(dunlin) as cluster:
            connections = start(cluster)
            run("sync")
            with cluster.client(PYTHON, WORKLOADS / "store_client.py", await_port(cluster), KEYS, connections) as asker:
                drain: Drain = cluster.drain()
                return drain.note(json.loads(asker.communicate(timeout=120)[0]))

    own, old = ([drained(build) for _ in samples(quick) if build] for build in (lab.dunlin, lab.baseline))
    yield from compared(point, own, old, {"slowest": 1 / 3})
    yield slowest(point, own, **goal("the freeze + 10 ms", median(one.freeze_ms for one in own) + 10, 1))
    yield slowest(point, own, **goal("CRIU", peer(), 0.01))


def redis(lab: Lab, quick: bool) -> Iterator[Row]:
    """The values are random, so they cannot be compressed."""
    commands = lab.work / "commands"
    with commands.open("wb") as file:
        for key in range(KEYS):
            file.write(b"*3\r\n$3\r\nSET\r\n$8\r\n%08d\r\n$%d\r\n%s\r\n" % (key, VALUE_BYTES, random.randbytes(VALUE_BYTES)))

    def start(cluster: Cluster) -> int:
        settings = ["--protected-mode", "no", "--dir", VOLUME, "--appendonly", "yes", "--save", ""]
        cluster.start("--volume", VOLUME, "--", "redis-server", *settings)
        ask = f"redis-cli -h {await_port(cluster)}"
        rewritten = f"while sleep 1; {ask} info | grep -q aof_rewrite_in_progress:1; do :; done"
        client(cluster, "sh", "-ec", f"{ask} --pipe <{commands}; {rewritten}")
        return 50

    yield from store("redis", lab, quick, start, lambda: criu.move_redis("copy", commands)[1])


def java(lab: Lab, quick: bool) -> Iterator[Row]:
    """The JVM has its default settings, so its statistics in /tmp follow it."""
    source, command = WORKLOADS / "Store.java", "java"

    def start(cluster: Cluster) -> int:
        cluster.shell(f"mkdir {VOLUME}; cat >{VOLUME}/Store.java <<'END'\n{source.read_text()}END")
        cluster.start("--volume", VOLUME, "--", *command.split(), f"{VOLUME}/Store.java", str(KEYS), "6379")
        return 200

    alive = f"rm keys-{KEYS}; sleep 2; ls keys-{KEYS}"
    program = f"{command} {source} {KEYS}"
    yield from store("java", lab, quick, start, lambda: criu.move("copy", program, alive, alive)[1])


def drained_files(dunlin: str, count: int) -> Drain:
    """The writer moves too, so its wait is at least its freeze."""
    with Cluster(dunlin) as cluster:
        fill = "mkdir $one; for file in $(seq 100); do echo $file >$one/$file; done"
        cluster.shell(f"mkdir {VOLUME}; cd {VOLUME}; for one in $(seq {count // 100}); do {fill}; done; sync")
        cluster.start("--volume", VOLUME, "--", PYTHON, "-c", WRITER, VOLUME)
        drain: Drain = cluster.drain(2)
        cluster.call("kill", "-s", "USR1", "server")
        cluster.call("wait", "server")
        return drain.note(json.loads(cluster.call("logs", "server")))


def owner(lab: Lab, quick: bool) -> Iterator[Row]:
    few, many = ([drained_files(lab.dunlin, count) for _ in samples(quick)] for count in (100, 100_000))
    yield slowest("owner", many, **goal("with 100 files", median(one.slowest for one in few), 2))
    if lab.baseline:
        yield slowest("owner", many, against="baseline", reference=drained_files(lab.baseline, 100_000).slowest)


def files(lab: Lab, _quick: bool) -> Iterator[Row]:
    few, many = (drained_files(lab.dunlin, count) for count in (50_000, 500_000))
    yield row("files", "the whole drain", "s", [many.seconds], **goal("a tenth", few.seconds, 11))
    yield slowest("files", [many], **goal("a tenth", few.slowest, 1.5))


def forks(lab: Lab, _quick: bool) -> Iterator[Row]:
    """A page that n processes share counts 1/n for each."""

    def mebibytes(marker: str) -> float:
        time.sleep(3)  # The workers are born, or the keepers end.
        rollups = "".join((task / "smaps_rollup").read_text() for task in tasks(marker))
        return sum(map(int, re.findall(r"Pss_Anon: +(\d+)", rollups))) / 1024

    for kind in ("plain", "container"):
        with Cluster(lab.dunlin) as cluster:
            marker, image = f"workers of {cluster.name}.", ["--image", cluster.image("python")] if kind == "container" else []
            cluster.start(*image, "--", PYTHON, "-c", FORKER, marker)
            before = goal("before", mebibytes(marker), 1.15)
            cluster.call("drain", "n1")
            yield row("forks", f"{kind}, after a drain", "MiB", [mebibytes(marker)], **before)
            cluster.call("drain", "n1", "--undo")
            cluster.call("move", "--tree", "server", "n1")
            yield row("forks", f"{kind}, after the return", "MiB", [mebibytes(marker)], **before)


def forecast(lab: Lab, quick: bool) -> Iterator[Row]:
    """Each program goes to and fro, so the later forecasts rest on its earlier moves."""

    def factor(pid: str, node: str) -> float:
        """The forecast as a multiple of the pause."""
        expected = json.loads(lab.call("can-move", "--tree", pid, node, "--json"))["forecast"]["pause_ms"]
        reports = json.loads(lab.call("move", "--tree", pid, node, "--json"))
        return float(expected / max(report["pause_ms"] for report in reports))

    factors = []
    for argv in FORECAST_PROGRAMS:
        workload = lab.run(*argv)
        own = [factor(str(workload.pid), node) for node in ["n2", "n1"] * (3 if quick else 10)]
        workload.stop()
        factors += own
        yield row("forecast", " ".join(str(word) for word in argv if word != "LOG"), "", own, note=f"at first {own[0]:.2f}")
    share = sum(1 / 1.5 <= one <= 1.5 for one in factors) / len(factors)
    yield row("forecast", "share within a factor of 1.5", "", [share], ratio=share, at_least=0.9, goal="≥ 0.9")


def gap(lab: Lab, quick: bool) -> Iterator[Row]:
    for mebibytes in (16, 1024):
        with lab.with_baseline() as labs:
            own, *old = zip(*([own_gap(one, mebibytes)[0] for one in labs] for _ in range(3 if quick else 7)), strict=True)
        peers = [took for _ in range(3) if (took := peer_gap(mebibytes))]
        if not peers:
            raise Broken("CRIU has failed three times")
        note = "".join(f"baseline {median(gaps):.2f} ms" for gaps in old)
        yield row("gap", f"longest gap, {mebibytes} MiB", "ms", own, note=note, **goal("CRIU lazy", median(peers), 1 / 80))


if __name__ == "__main__":
    points = postgres, container, mirrored, reconnect, large, mariadb, busy, redis, java, workers, owner, files, forks, forecast, gap
    main("applications", __doc__, points)
