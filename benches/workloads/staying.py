"""staying.py JOB [DIRECTORY]: does everyday work of a program that never moves, and prints its milliseconds.

The job `on_signal` does the one that the file `job` names, at each SIGUSR1.
"""
import contextlib
import multiprocessing
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

Work = Callable[[], object]
GIT = ["git", "-c", "user.name=bench", "-c", "user.email=bench@localhost"]
PIPELINES = "for n in $(seq 300); do echo $n | cat >/dev/null; done"


def commits() -> Iterator[Work]:
    with tempfile.TemporaryDirectory(dir=".") as place, contextlib.closing(sqlite3.connect(f"{place}/db", isolation_level=None)) as db:
        db.executescript("pragma journal_mode=wal; pragma synchronous=off; create table t(x)")
        yield lambda: [db.execute("insert into t values(?)", (n,)) for n in range(3000)]


def synced_commits() -> Iterator[Work]:
    """The log is reused, as that of a database which has run for a while is. So a commit allocates no block."""
    with tempfile.TemporaryDirectory(dir=".") as place, contextlib.closing(sqlite3.connect(f"{place}/db", isolation_level=None)) as db:
        db.executescript("pragma journal_mode=wal; pragma synchronous=full; pragma wal_autocheckpoint=0; create table t(x)")
        db.executescript("create table room as select zeroblob(6000000); pragma wal_checkpoint(restart)")
        yield lambda: [db.execute("insert into t values(?)", (n,)) for n in range(1000)]


def long_write() -> Iterator[Work]:
    """Writes 1 GiB that cannot be compressed, and syncs it."""
    def work() -> None:
        for _ in range(1024):
            file.write(block)
        file.flush()
        os.fsync(file.fileno())

    block = os.urandom(1 << 20)
    with tempfile.NamedTemporaryFile(dir=".") as file:
        yield work


def small_files() -> Iterator[Work]:
    def work() -> None:
        for n in range(1000):
            with open(f"{place}/{n}", "wb") as new:
                new.write(b"x" * 2000)
        for n in range(1000):
            with open(f"{place}/{n}", "rb") as old:
                old.read()
            os.unlink(f"{place}/{n}")

    with tempfile.TemporaryDirectory(dir=".") as place:
        yield work


def cached_reads() -> Iterator[Work]:
    """The file is open for writing too, as that of a database is."""
    with tempfile.NamedTemporaryFile(dir=".", buffering=0) as table:
        table.write(b"x" * (8 << 20))
        yield lambda: sum(len(os.pread(table.fileno(), 8192, n * 7919 % 1000 * 8192)) for n in range(20000))


def git_status() -> Iterator[Work]:
    """The repository is made once, and travels with a volume. The first call refreshes its index, and does not count."""
    def status(count: int) -> None:
        for _ in range(count):
            if subprocess.check_output([*GIT, "-C", "tree", "status", "--porcelain"]):
                raise RuntimeError("git sees a change")

    if not os.path.exists("tree"):
        for n in range(2000):
            os.makedirs(f"tree/{n % 50}", exist_ok=True)
            with open(f"tree/{n % 50}/{n}", "w") as file:
                print(n, file=file)
            # git reads a file that is as young as its index.
            os.utime(file.name, (1, 1))
        for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"]):
            subprocess.run([*GIT, "-C", "tree", *words], check=True)
    status(1)
    yield lambda: status(5)


def queues() -> Iterator[Work]:
    """The first queue imports modules, and does not count."""
    def work(count: int) -> None:
        for _ in range(count):
            multiprocessing.Queue().close()

    work(1)
    yield lambda: work(100)


def pipelines() -> Iterator[Work]:
    yield lambda: subprocess.run(["sh", "-c", PIPELINES], check=True)


def bash_pipelines() -> Iterator[Work]:
    yield lambda: subprocess.run(["bash", "-c", PIPELINES], check=True)


def calls() -> Iterator[Work]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("")
        listener.listen()
        name = listener.getsockname()

        def work() -> None:
            for _ in range(50_000):
                with socket.socket(socket.AF_UNIX) as caller:
                    caller.connect(name)
                    listener.accept()[0].close()

        yield work


def opens() -> Iterator[Work]:
    def work() -> None:
        for _ in range(200_000):
            os.close(os.open("opened", os.O_RDONLY | os.O_CREAT))

    yield work


def reads() -> Iterator[Work]:
    def work() -> None:
        for _ in range(20_000):
            os.close(os.open("read", os.O_RDONLY))

    yield work


def on_signal(directory: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    while signal.sigwait([signal.SIGUSR1]):
        with open(f"{directory}/job") as job:
            main(job.read(), directory)


def main(name: str, directory: str = "/") -> None:
    os.chdir(directory)
    if name == "on_signal":
        return on_signal(directory)
    on_files = (commits, synced_commits, long_write, small_files, cached_reads, git_status, opens, reads)
    jobs = {job.__name__: job for job in (*on_files, queues, pipelines, bash_pipelines, calls)}
    with contextlib.contextmanager(jobs[name])() as work:
        began = time.perf_counter()
        work()
        print((time.perf_counter() - began) * 1e3, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
