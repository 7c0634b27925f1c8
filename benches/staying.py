"""What everyday work costs a program that stays on its node. Each figure takes turns with the same work without dunlin's part."""

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median

from drive.bench import main
from drive.lab import PYTHON, WORKLOADS, Broken, Lab, Workload
from drive.report import Row, row

VOLUME, PLAIN = "/srv/volume", "/srv/plain"
WORKLOAD = WORKLOADS / "staying.py"
FILE_JOBS = {"commits": "3,000 SQLite commits", "small_files": "1,000 small files", "cached_reads": "20,000 cached reads", "git_status": "5 git status"}
# The mounts and bindfs end with the namespaces. bindfs wants an empty mount point.
BINDFS = 'mount -t tmpfs none /dev/shm; mount -t tmpfs none "$0"; bindfs --xattr-none "$0" /dev/shm; exec "$@"'
BEHIND_BINDFS = ("unshare", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec", BINDFS)
Way = Callable[[], str]


def in_nest(lab: Lab, *arguments: str) -> str:
    """A node with files of its own may lack the mount that has the workload."""
    output: str = lab.call("run", "--cwd", "/", "--", PYTHON, "-c", WORKLOAD.read_text(), *arguments)
    return output


def outside(job: str, *around: str) -> str:
    return subprocess.check_output([*around, PYTHON, WORKLOAD, job], text=True)


def take_turns(quick: bool, *ways: Way) -> list[list[float]]:
    """The milliseconds of each way."""
    rounds = [[float(way()) for way in ways] for _ in range(2 if quick else 7)]
    return [list(times) for times in zip(*rounds)]


def compared(point: str, figure: str, times: list[float], against: str, reference: list[float], most: float) -> Row:
    made: Row = row(point, figure, "ms", times, against=f"ms {against}", reference=median(reference), at_most=most, goal=f"≤ {most}")
    return made


def await_volume(lab: Lab, node: str) -> None:
    deadline = time.monotonic() + 120
    while [(it["node"], it["state"]) for it in json.loads(lab.call("volumes", "--json"))] != [(node, "ready")]:
        if time.monotonic() > deadline:
            raise Broken(f"the volume does not follow to {node}")
        time.sleep(0.1)


def in_traveller(lab: Lab, pid: int) -> str:
    """The milliseconds of a job in the process that has moved with the volume."""
    done = len(lab.call("logs", str(pid)).split())
    lab.call("kill", "-s", "USR1", str(pid))
    while True:
        time.sleep(1)  # A question would take a CPU from the job.
        if len(times := lab.call("logs", str(pid)).split()) > done:
            return str(times[-1])


def volume(lab: Lab, quick: bool) -> Iterator[Row]:
    """Work on files in a volume, and in a plain directory of the same disk. The third move brings the volume back to n1."""
    def rows(when: str) -> Iterator[Row]:
        for job, figure in FILE_JOBS.items():
            own, plain = take_turns(quick, *(partial(in_nest, apart, job, place) for place in (VOLUME, PLAIN)))
            yield compared("volume", f"{figure}, {when}", own, "in a plain directory", plain, 1.1)

    def after_return(job: str) -> str:
        apart.call("run", "--cwd", VOLUME, "--", "sh", "-ec", f"printf {job} >job")
        apart.move(owner, "n2")
        apart.move(owner, "n1")
        return in_traveller(apart, owner.pid)

    with Lab(lab.dunlin, 3, ["--own-files"]) as apart:
        apart.call("run", "--cwd", "/", "--", "mkdir", VOLUME, PLAIN)
        owner = Workload(None, int(apart.call("run", "-d", "--cwd", "/", "--volume", VOLUME, "--", PYTHON, "-c", WORKLOAD.read_text(), "on_signal", VOLUME)))
        await_volume(apart, "n1")
        yield from rows("unmoved")
        for node in ("n2", "n3", "n1"):
            apart.move(owner, node)
            await_volume(apart, node)
        yield from rows("moved")
        for job, figure in FILE_JOBS.items():
            own, plain = take_turns(quick, partial(after_return, job), partial(in_nest, apart, job, PLAIN))
            yield compared("volume", f"{figure}, by a process that has just moved", own, "in a plain directory", plain, 1.1)


def leased(lab: Lab, quick: bool) -> Iterator[Row]:
    """A program at home opens a file that another node caches. The file must be a second old for that, and not on overlayfs."""
    with Lab(lab.dunlin, 2, ["--own-files"]) as apart:
        apart.call("run", "--cwd", "/", "--", "sh", "-ec", "mount -t tmpfs none /srv; echo text >/srv/read; sleep 1.5")
        [before] = take_turns(quick, partial(in_nest, apart, "reads", "/srv"))
        apart.call("run", "-d", "--on", "n2", "--cwd", "/srv", "--", "sh", "-c", "exec sleep 86400 <read")
        time.sleep(1)
        [during] = take_turns(quick, partial(in_nest, apart, "reads", "/srv"))
    yield row("leased", "20,000 opens while another node reads the file", "ms", during, against="ms before", reference=median(before))


def queues(lab: Lab, quick: bool) -> Iterator[Row]:
    """Each queue of Python's multiprocessing makes three semaphores in /dev/shm. bindfs stands for a minimal FUSE server."""
    (lab.work / "below").mkdir()
    with Lab(lab.dunlin, 3, ["--native-shm", "n1,n2,n3"]) as without_service:
        served, native, bare, plain = take_turns(
            quick,
            partial(in_nest, lab, "queues"),
            partial(in_nest, without_service, "queues"),
            partial(outside, "queues", *BEHIND_BINDFS, str(lab.work / "below")),
            partial(outside, "queues"),
        )
    yield row("queues", "100 queues", "ms", served, against="ms outside", reference=median(plain))
    yield compared("queues", "100 queues", served, "through bindfs", bare, 1.5)
    yield compared("queues", "100 queues, with native_shm", native, "outside", plain, 2)


def pipelines(lab: Lab, quick: bool) -> Iterator[Row]:
    """Each pipeline has two processes, one of which executes cat. The floor needs bash, whose forks no SIGCHLD ends."""
    own, plain = take_turns(quick, partial(in_nest, lab, "pipelines"), partial(outside, "pipelines"))
    yield compared("pipelines", "300 pipelines of a shell", own, "outside", plain, 1.2)
    job = "bash_pipelines"
    own, bare, plain = take_turns(quick, partial(in_nest, lab, job), partial(outside, job, f"{lab.work}/bare_listener"), partial(outside, job))
    yield compared("pipelines", "the same with bash", own, "outside", plain, 1.2)
    yield row("pipelines", "floor: bash under a bare listener", "ms", bare, against="ms outside", reference=median(plain))


def records(lab: Lab, quick: bool) -> Iterator[Row]:
    """What a drain needs to know: who calls a local server, and what a service opens at its start."""
    own, plain = take_turns(quick, partial(in_nest, lab, "calls"), partial(outside, "calls"))
    yield row("records", "50,000 unix connections", "ms", own, against="ms outside", reference=median(plain))
    with Lab(lab.dunlin, 1, ["--own-files"]) as apart:
        [before] = take_turns(quick, partial(in_nest, apart, "opens", "/srv"))
        apart.call("run", "-d", "--cwd", "/", "--restart", "always", "--", "sleep", "86400")
        [during] = take_turns(quick, partial(in_nest, apart, "opens", "/srv"))
    yield row("records", "200,000 opens while a service starts", "ms", during, against="ms before", reference=median(before))


if __name__ == "__main__":
    main("staying", __doc__, [volume, leased, queues, pipelines, records])
