"""A PostgreSQL of ordinary size: 512 MB of warm buffers, its data in a volume, and 50 clients."""

import contextlib
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from drive import criu
from drive.cluster import PLAIN_VOLUME, VOLUME, Cluster
from drive.lab import Broken
from drive.outside import addresses, client

AS_POSTGRES = "setpriv --reuid=postgres --regid=postgres --clear-groups"
# pgbench makes 15 MB of tables for each unit of its scale.
SCALE = 20
ORDINARY_PACE = ("-c", 50, "-R", 300)
WARM = "create extension pg_prewarm; select pg_prewarm('pgbench_accounts'), pg_prewarm('pgbench_accounts_pkey')"


def programs() -> Path:
    return max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name))


class Postgres:
    """A filled server on n1. Outside a container, `storage` has the options of `dunlin run` for its directory."""

    def __init__(
        self, cluster: Cluster, scale: int = SCALE, *, in_container: bool = False, storage: tuple[str, ...] = PLAIN_VOLUME
    ) -> None:
        self.cluster, self.login = cluster, ["env", f"PGHOST={addresses(cluster)[0]}", "PGUSER=postgres"]
        make = f"{programs()}/initdb -D {VOLUME} -U postgres -A trust --no-locale --no-sync"
        cluster.shell(f"install -d -o postgres {VOLUME}; {AS_POSTGRES} env TZ=UTC {make}")
        cluster.shell(f"echo 'host all all all trust' >>{VOLUME}/pg_hba.conf")
        server = [f"{programs()}/postgres", "-h", "*", "-k", "", "-c", "shared_buffers=512MB", "-D"]
        if in_container:
            cluster.shell(f"chown -R 999:999 {VOLUME}")
            cluster.start("-p", "5432:5432", "--image", cluster.image("postgres"), "--volume", f"{VOLUME}:/data", "--", *server, "/data")
        else:
            cluster.start(*storage, "--", *AS_POSTGRES.split(), *server, VOLUME)
        self.await_answer()
        self.ask("pgbench", "-i", "-q", "-s", str(scale))
        self.ask("psql", "-c", WARM, "-c", "checkpoint")

    def ask(self, *argv: str) -> str:
        """Runs a client to its end."""
        return str(client(self.cluster, *self.login, *argv))

    def await_answer(self) -> None:
        """Waits until it accepts clients. Each attempt is short, because TCP repeats a lost SYN only after a second."""
        self.ask("timeout", "120", "sh", "-c", "until timeout 0.3 pg_isready -q; do sleep 0.05; done")

    def size(self) -> int:
        """The bytes of its files, and of the buffers that its tables fill."""
        buffers = int(self.ask("psql", "-tAc", "select least(pg_database_size('postgres'), 512 << 20)"))
        return buffers + int(self.cluster.shell(f"du -sb {VOLUME}").split()[0])

    def pgbench(self, pace: tuple[object, ...] = ORDINARY_PACE) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
        """Runs pgbench with these options until the end of the block. It may lose its server."""
        words = ["-n", *pace, "-T", 86400, "-l", "--log-prefix", self.cluster.work / "pgbench"]
        return self.cluster.client(*self.login, "pgbench", *words)

    @contextlib.contextmanager
    def load(self, pace: tuple[object, ...] = ORDINARY_PACE) -> Iterator[list[tuple[float, float]]]:
        """Runs pgbench with these options. After the block, the list has the end of each, and the ms since it was due."""
        answers: list[tuple[float, float]] = []
        with self.pgbench(pace) as bench:
            yield answers
            bench.send_signal(signal.SIGALRM)  # That ends its time.
            said = bench.communicate(timeout=120)[0]
        if bench.returncode or "number of failed transactions: 0 " not in said:
            raise Broken(f"pgbench: {said}")
        for log in self.cluster.work.glob("pgbench.*"):
            rows = map(str.split, log.read_text().splitlines())
            answers += [(int(fields[4]) + int(fields[5]) / 1e6, int(fields[2]) / 1e3) for fields in rows]


def criu_ms(scale: int) -> int:
    """CRIU's time for the memory of such a server. Its files stay in place."""
    server = f"""sh -ec 'chown postgres .; {AS_POSTGRES} {programs()}/initdb -D data -A trust --no-sync
        exec unshare --ipc {AS_POSTGRES} {programs()}/postgres -D data -h "" -k $WORK -c shared_buffers=512MB \
            -c dynamic_shared_memory_type=mmap'"""
    login = "-h $WORK -U postgres"
    fill = f'pgbench {login} -iqs {scale} postgres && psql {login} -c "{WARM}"'
    return criu.move("copy", server, fill, f"psql {login} -tAc 'select sum(aid) from pgbench_accounts'")[1]
