"""main.py DUNLIN: PostgreSQL and redis keep their data on CephFS. They meet a drain, a power cut and another drain."""

import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "stack"))
from ceph import CephLab
from lab import NODES, Broken, say, until_none
from writers import BOOK, Writer, all_writers

AS_POSTGRES = "setpriv --reuid=postgres --regid=postgres --clear-groups"
# Each works in the directory of its name.
SERVICES = {
    "postgres": f"{AS_POSTGRES} postgres -D . -c listen_addresses=*",
    "redis": "redis-server --protected-mode no --appendonly yes --appendfsync always",
}
INSTALL = f"""mkdir redis
install -d -o postgres postgres
{AS_POSTGRES} initdb -D postgres -A trust --data-checksums
echo 'host all all all trust' >>postgres/pg_hba.conf
{AS_POSTGRES} postgres --single -D postgres postgres <<END
create table entries (book text, number int, text text, primary key (book, number));
create table books as select '{BOOK}' book, 0 count, '' chain;
END
sync -f ."""
AMCHECK = ("pg_amcheck", "-U", "postgres", "--install-missing", "--heapallindexed")


def start(lab: CephLab, writers: list[Writer]) -> None:
    lab.must("--node", "n1", "run", "--cwd", lab.shared, "--", "sh", "-ec", INSTALL)
    for name, command in SERVICES.items():
        lab.must("--node", "n1", "run", "-d", "--restart", "always", "--name", name, "--cwd", lab.shared / name,
                 "--", *command.split())
    for writer in writers:
        writer.start()
    check(writers)


def places(lab: CephLab, asked: str) -> dict[str, tuple[str, int]]:
    """The node and the PID of each service."""
    rows = lab.json("--node", asked, "ps")
    return {row["name"]: (row["node"], row["pid"]) for row in rows if row["name"] in SERVICES}


def check(writers: list[Writer]) -> None:
    for writer in writers:
        writer.until_served()
        writer.check_entries()


def forget_waits(writers: list[Writer]) -> None:
    for writer in writers:
        writer.errors.clear()
        writer.longest_wait_seconds = 0


def waits(writers: list[Writer]) -> str:
    return ", ".join(f"{writer.longest_wait_seconds:.2f} s for {writer.name}" for writer in writers)


def drain(lab: CephLab, writers: list[Writer], node: str) -> None:
    """No request may fail, and no service may start anew."""
    before = places(lab, node)
    forget_waits(writers)
    began = time.monotonic()
    lab.must("drain", node)
    seconds = time.monotonic() - began
    check(writers)

    after = places(lab, node)
    for writer in writers:
        new_node, pid = after[writer.name]
        if new_node == node or pid != before[writer.name][1]:
            raise Broken(f"the drain of {node} has turned {before} into {after}")
        if writer.errors:
            raise Broken(f"the drain of {node} has failed requests to {writer.name}: {writer.errors[:3]}")
    lab.must("drain", node, "--undo")
    say(f"drain of {node} in {seconds:.1f} s; the longest wait was {waits(writers)}; now {after}")


def fail_over(lab: CephLab, writers: list[Writer], node: str) -> None:
    """The services must answer again while the node is off, with each write that they have confirmed."""
    survivor = min(set(NODES) - {node})
    forget_waits(writers)
    lab.cut_power(node)
    # An old connection is reset only once a server listens again. TCP's backoff would add to the measured wait.
    for writer in writers:
        writer.hang_up()
    check(writers)
    say(f"power cut of {node}; the longest wait was {waits(writers)}; now {places(lab, survivor)}")
    say(f"Ceph has evicted its client, {lab.eviction_seconds():.1f} s after the last renewal of the session")
    lab.boot(node)
    until_none(lambda: lab.complaints(survivor))
    check(writers)


def disturb(lab: CephLab) -> None:
    writers = all_writers(lab)
    start(lab, writers)
    drain(lab, writers, "n1")
    fail_over(lab, writers, places(lab, "n1")["postgres"][0])
    drain(lab, writers, places(lab, "n1")["postgres"][0])
    lab.must("lab", "exec", "client", "--", *AMCHECK, "-h", lab.outside, "postgres")
    say(f"PASS: all {sum(writer.confirmed for writer in writers)} confirmed writes are there; pg_amcheck is clean")


def main(binary: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="dunlin-ceph-", dir="/var/tmp") as work:
        os.chmod(work, 0o755)
        lab = CephLab(os.path.abspath(binary), Path(work))
        try:
            lab.up()
            say("each node has mounted CephFS")
            disturb(lab)
        except Exception as error:
            place = HERE.parents[1] / "target/failed" / lab.name
            say(f"FAIL  {error}\nThe logs are in {place}.")
            lab.keep_logs(place)
            for log in lab.work.glob("*.log"):
                shutil.copy(log, place)
            if os.environ.get("DUNLIN_HOLD"):
                say(f"The lab {lab.name} stays until process {os.getpid()} is interrupted.")
                signal.pause()
            raise
        finally:
            lab.down()


if __name__ == "__main__":
    main(*sys.argv[1:])
