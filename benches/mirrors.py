"""What a volume with two copies costs, and how soon its service is back after a power cut. The links have 1 Gbit/s.

    cached    cached reads and small files, against a plain directory of the same node
    commit    a synced commit of SQLite, against a plain directory, and against qemu-storage-daemon with two copies
    pgbench   the rate of PostgreSQL with 16 clients that never rest, against a plain directory
    stream    a write of 1 GiB and its fsync, against TCP on the same link
    failover  from the power cut of a PostgreSQL under load until its death is known, it has started, and it answers
    drain     the drain of a PostgreSQL with 3 GB, and its slowest transaction, against a plain volume

A lab's disks are in the machine's page cache, so a sync in a plain directory costs less than on real disks.
With --quick, there are fewer samples, and the drained database has 300 MB. Exit code: 0 if nothing broke, 1 otherwise.
"""

import contextlib
import json
import shutil
import time
from collections.abc import Iterator
from functools import partial
from statistics import median

from applications import drained_postgres, samples, slowest
from drive import qemu
from drive.bench import main
from drive.cluster import PLAIN_VOLUME, VOLUME, Cluster, mirror
from drive.lab import PYTHON, Broken, Lab
from drive.outside import run
from drive.postgres import SCALE, Postgres
from drive.report import Row, row
from move import stream as tcp_stream
from pager import goal
from staying import FILE_JOBS, PLAIN, WORKLOAD, compared, in_nest, take_turns

# Both sizes leave room for PostgreSQL's log, which grows to 1 GB and somewhat beyond.
MIRROR = mirror("3G")
LARGE_MIRROR = mirror("8G")
LONG_WRITE_MEBIBYTES = 1024
WARMING_SECONDS = 3
SUMS_AGREE = "select sum(abalance) = (select sum(delta) from pgbench_history) from pgbench_accounts"


def event_times(cluster: Cluster, kind: str) -> list[float]:
    """The Unix times of the events of one kind. It asks n3, which no point switches off."""
    events = map(json.loads, cluster.call("events", "--json", node="n3").splitlines())
    return [event["at_ms"] / 1e3 for event in events if event["event"] == kind]


def check_two_copies(cluster: Cluster) -> None:
    """A mirror that has dropped its standby is faster, so its figures would be wrong."""
    [volume] = json.loads(cluster.call("volumes", "--json"))
    if volume["copies"] != 2 or event_times(cluster, "one-copy"):
        raise Broken(f"the mirror has not had two copies all the time: {cluster.call('events')}")


@contextlib.contextmanager
def empty_mirror(lab: Lab) -> Iterator[Cluster]:
    """A cluster whose n1 has a mirror at VOLUME, and a plain directory at PLAIN."""
    with Cluster(lab.dunlin) as cluster:
        cluster.make_plain_directory(PLAIN)
        cluster.start(*MIRROR, "--", "sleep", "86400")
        yield cluster
        check_two_copies(cluster)


def cached(lab: Lab, quick: bool) -> Iterator[Row]:
    with empty_mirror(lab) as cluster:
        for job in ("cached_reads", "small_files"):
            own, plain = take_turns(quick, *(partial(in_nest, cluster, job, place) for place in (VOLUME, PLAIN)))
            yield compared("cached", FILE_JOBS[job], own, "in a plain directory", plain, 1.05)


def commit(lab: Lab, quick: bool) -> Iterator[Row]:
    """The job makes 1,000 commits, so its milliseconds are the microseconds of one."""
    job, figure = "synced_commits", "a synced SQLite commit"
    with empty_mirror(lab) as cluster:
        in_mirror = partial(in_nest, cluster, job, VOLUME)
        own, plain = take_turns(quick, in_mirror, partial(in_nest, cluster, job, PLAIN))
        yield row("commit", figure, "us", own, against="us in a plain directory", reference=median(plain))
        if not shutil.which(qemu.DAEMON):
            raise Broken(f"no {qemu.DAEMON}; hint: scripts/prepare bench")
        with qemu.two_copies(cluster) as in_qemu:
            own, peer = take_turns(quick, in_mirror, partial(run, *in_qemu, PYTHON, WORKLOAD, job, "."))
        yield row("commit", figure, "us", own, **goal("us with qemu's two copies", median(peer), 0.3))


def pgbench(lab: Lab, quick: bool) -> Iterator[Row]:
    seconds = 10 if quick else 30

    def rate(server: Postgres) -> float:
        run("sync")
        with server.load(("-c", 16)) as answers:
            began = time.time() + WARMING_SECONDS
            time.sleep(WARMING_SECONDS + seconds)
        return sum(began < at < began + seconds for at, _ in answers) / seconds

    own, plain = [], []
    for _ in samples(quick):
        with Cluster(lab.dunlin) as cluster:
            own.append(rate(Postgres(cluster, storage=MIRROR)))
            check_two_copies(cluster)
        with Cluster(lab.dunlin) as cluster:
            cluster.make_plain_directory(VOLUME)
            plain.append(rate(Postgres(cluster, storage=())))
    floor = {"against": "in a plain directory", "reference": median(plain)}
    yield row("pgbench", "transactions of 16 clients", "1/s", own, at_least=0.85, goal="≥ 0.85", **floor)


def stream(lab: Lab, quick: bool) -> Iterator[Row]:
    own, link = [], []
    with empty_mirror(lab) as cluster:
        for _ in samples(quick):
            link.append(tcp_stream(cluster, 256))
            seconds = float(in_nest(cluster, "long_write", VOLUME)) / 1e3
            own.append(LONG_WRITE_MEBIBYTES / seconds)
            # The removal of the file must not share the link with the next sample.
            cluster.shell(f"sync -f {VOLUME}")
    floor = {"against": "MiB/s of TCP", "reference": median(link)}
    yield row("stream", "1 GiB and its fsync", "MiB/s", own, at_least=0.9, goal="≥ 0.9", **floor)


def power_cut(dunlin: str) -> tuple[float, float, float]:
    """The seconds from the call of `lab off` until the death is known, the service has started, and it answers."""
    with Cluster(dunlin) as cluster:
        server = Postgres(cluster, storage=MIRROR)
        run("sync")
        with server.pgbench() as bench:
            time.sleep(8)
            check_two_copies(cluster)
            if bench.poll() is not None:
                raise Broken("pgbench has ended before the power cut")
            cut = time.time()
            cluster.command("lab", "off", "--name", cluster.name, "n1")
        server.await_answer()
        answered = time.time()
        if server.ask("psql", "-tAc", SUMS_AGREE).strip() != "t":
            raise Broken("the sums of pgbench differ after the failover")
        [dead] = event_times(cluster, "dead")
        started = min(event_times(cluster, "restarted"))
    return dead - cut, started - cut, answered - cut


def failover(lab: Lab, quick: bool) -> Iterator[Row]:
    dead, started, answered = zip(*(power_cut(lab.dunlin) for _ in samples(quick)), strict=True)
    delays = [start - death for death, start in zip(dead, started, strict=True)]
    yield row("failover", "until the death is known", "s", dead)
    yield row("failover", "until the service has started", "s", started)
    yield row("failover", "from the death until that start", "s", delays, **goal("s in the design", 1, 1))
    yield row("failover", "until PostgreSQL answers", "s", answered, **goal("s in the design", 12, 1))


def drain(lab: Lab, quick: bool) -> Iterator[Row]:
    scale, mirrored = (SCALE, MIRROR) if quick else (10 * SCALE, LARGE_MIRROR)
    own, plain = (drained_postgres(lab.dunlin, scale, False, 0, storage)[0] for storage in (mirrored, PLAIN_VOLUME))
    note = f"n1 has sent {own.sent_bytes >> 20} MiB, and {plain.sent_bytes >> 20} MiB with a plain volume"
    note += "; the goal is for 3 GB, and this database has 300 MB" if quick else ""
    yield row("drain", "the whole drain", "s", [own.seconds], note=note, **goal("s with a plain volume", plain.seconds, 0.3))
    yield slowest("drain", [own], **goal("ms with a plain volume", plain.slowest, 1))


if __name__ == "__main__":
    main("mirrors", __doc__, (cached, commit, pgbench, stream, failover, drain))
