"""What a container costs: its clients' pause in a move, its freeze, its start, programs that it starts, a failover, a published port, and a stack. The peer is podman."""

import contextlib
import functools
import json
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median

from drive.bench import main
from drive.lab import PYTHON, WORKLOADS, Broken, Lab, Workload
from drive.outside import Server, addresses, again, client, run
from drive.report import Row, row

HERE = Path(__file__).parent
# For a comparison with a plain program, or with podman on its host's network.
HOST = ("--network", "host")
REDIS = ("--protected-mode", "no", "--save", "", "--enable-debug-command", "yes")
Command = Callable[..., str]


def milliseconds(command: Command, *words: str) -> float:
    began = time.monotonic()
    command(*words)
    return (time.monotonic() - began) * 1e3


@contextlib.contextmanager
def docks(lab: Lab, name: str, more_mib: int = 0) -> Iterator[tuple[Lab, Command, str]]:
    """A lab whose nodes have their own files, podman with a store of its own, and the id of an image that both have.

    The verb `beside` of podman runs a command in its namespaces, and `compose` is podman-compose.
    """
    run(HERE.parent / "scripts/make-image", lab.work / "layout", name)
    if more_mib:
        parts = 'mkdir more; head -c "$1"M /dev/urandom | split -b 128K -a 4 - more/; tar cf layer more; umoci raw add-layer --image "layout:$0" layer'
        run("env", "-C", lab.work, "sh", "-ec", f"{parts}; rm -r more layer", name, str(more_mib))
    # Debian's crun cannot checkpoint, and refuses a machine with both versions of control groups.
    settings = ["--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none", "--storage-driver=overlay"]
    settings += [f"--{place}={lab.work / place}" for place in ("root", "runroot", "tmpdir")]
    path = f"PATH={Path(run(HERE / 'peer/get-criu').strip()).parent}:/usr/sbin:/usr/bin"

    # podman's mounts and helpers end with these namespaces.
    holder = ["unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "sh", "-c", "ip link set lo up; cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE) as around, Lab(lab.dunlin, 3, ["--own-files"]) as apart:
        enter = ["nsenter", "--all", "--target", Path(f"/proc/{around.pid}/task/{around.pid}/children").read_text().strip()]

        def podman(verb: str, *words: str) -> str:
            more = ["--network=host", "--ulimit=nofile=4096", "--ulimit=nproc=4096", "--user=0"] if verb == "run" else []
            if verb == "beside":
                return str(run(*enter, *words))
            if verb == "compose":
                wrapper = lab.work / "podman"
                wrapper.write_text(f'#!/bin/sh\nexec podman {" ".join(settings)} "$@"\n')
                wrapper.chmod(0o755)
                return str(run(*enter, "env", "-C", lab.work, path, "podman-compose", "--podman-path", wrapper, *words))
            more = more[1:] if "-p" in words else more
            return str(run(*enter, "env", "-C", lab.work, path, "podman", *settings, verb, *more, *words))

        try:
            podman("pull", f"oci:layout:{name}")
            yield apart, podman, apart.call("images", "pull", f"oci:{lab.work}/layout:{name}").strip()
        finally:
            podman("rm", "--all", "--force", "--time=0")


def pause(lab: Lab, quick: bool) -> Iterator[Row]:
    """podman stays on one machine and has no client, because CRIU cannot dump its socket. Its two commands count."""
    keys, own, peer = str((256 if quick else 1024) << 10), [], []
    fill = ("debug", "populate", keys, "key", "1000")
    with docks(lab, "redis") as (apart, podman, image):
        redis, address = Workload(None, int(apart.call("run", "-d", "-p", "6379:6379", "--image", image, "--", *REDIS))), addresses(apart)[0]
        again(lambda: client(apart, "redis-cli", "-h", address, *fill), "filling redis")
        (lab.work / "door").mkdir()
        podman("run", "-d", "--name=redis", f"--volume={lab.work}/door:/tmp", image, *REDIS, "--port", "0", "--unixsocket", "/tmp/door")
        door = lab.work / "door/door"
        again(lambda: run("redis-cli", "-s", door, *fill), "filling podman's redis")
        command = [lab.dunlin, "--lab", apart.name, "lab", "exec", "client", "--", PYTHON, WORKLOADS / "redis_pause.py", address, keys]
        for node in ["n2", "n3", "n1"] * (1 if quick else 2):
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
                if not reader.stdout or reader.stdout.readline() != "ready\n":
                    raise Broken("the client does not start")
                apart.move(redis, node, mode="auto")
                # Its volume follows meanwhile.
                time.sleep(2)
                own.append(float(reader.communicate(timeout=60)[0]))
            peer.append(sum(milliseconds(podman, "container", step, "redis") for step in ("checkpoint", "restore")))
    yield row("pause", f"redis, {int(keys) >> 10} MiB", "ms", own, against="podman, ms", reference=median(peer), at_most=0.01, goal="≤ 0.01")


def freeze(lab: Lab, quick: bool) -> Iterator[Row]:
    """An idle redis moves in turns with one that has no container."""
    with docks(lab, "redis") as (apart, _, image):
        starts = [(*HOST, "--image", image, "--"), ("--cwd", "/", "--", "redis-server", "--port", "7000")]
        both = [Workload(None, int(apart.call("run", "-d", *words, *REDIS))) for words in starts]
        own: list[float] = []
        plain: list[float] = []
        for node in ["n2", "n3", "n1"] * (2 if quick else 7):
            for redis, samples in zip(both, (own, plain), strict=True):
                time.sleep(1)
                samples.append(apart.move(redis, node)["freeze_ms"])
    yield row("freeze", "redis", "ms", own, against="without a container, ms", reference=median(plain), at_most=1.5, goal="≤ 1.5")


def start(lab: Lab, quick: bool) -> Iterator[Row]:
    """A whole `run --rm` of the image of PostgreSQL with 1 GiB more. Then it starts a dynamically linked program 100 times."""
    with docks(lab, "postgres", 1024) as (apart, podman, image):
        for figure, script, most in (("run --rm", "true", 1), ("with 100 programs", "for _ in $(seq 100); do postgres -V; done", 1.15)):
            own, peer = [], []
            for _ in range(3 if quick else 7):
                own.append(milliseconds(apart.call, "run", "--rm", *HOST, "--image", image, "--", "sh", "-ec", script))
                peer.append(milliseconds(podman, "run", "--rm", image, "sh", "-ec", script))
            yield row("start", figure, "ms", own, against="podman, ms", reference=median(peer), at_most=most, goal=f"≤ {most}")
        apart.call("run", "-d", "--name", "box", *HOST, "--image", image, "--", "sleep", "86400")
        podman("run", "-d", "--name", "box", image, "sleep", "86400")
        for node in ("n2", "n3", "n1"):
            apart.call("move", "box", node)
            while node not in [it["node"] for it in json.loads(apart.call("volumes", "--json"))]:
                time.sleep(0.1)
        turns = [[milliseconds(it, "exec", "box", "sh", "-ec", script) for it in (apart.call, podman)] for _ in range(3 if quick else 7)]
        own, peer = (list(times) for times in zip(*turns))
        yield row("start", "100 programs after three moves", "ms", own, against="podman, ms", reference=median(peer), at_most=most, goal=f"≤ {most}")


def failover(lab: Lab, quick: bool) -> Iterator[Row]:
    """The node of a read-only redis loses its power. A client asks at the address of another node."""
    run(HERE.parent / "scripts/make-image", lab.work / "layout", "redis")
    noticed, answered = [], []
    for _ in range(1 if quick else 5):
        with Lab(lab.dunlin, 3, ["--own-files"]) as apart:
            image, address = f"oci:{lab.work}/layout:redis", addresses(apart)[0]
            apart.call("run", "-d", "--restart", "always", "--read-only", "-p", "6379:6379", "--image", image, "--", *REDIS, node="n3")
            ping = functools.partial(client, apart, "timeout", "0.2", "redis-cli", "-h", address, "ping")
            again(ping, "the first start of redis")
            apart.command("lab", "off", "--name", apart.name, "n3")
            began = time.time()
            again(ping, "the next start of redis", 60)
            answered.append(time.time() - began)
            events = map(json.loads, apart.call("events", "--json").splitlines())
            noticed.append(min(it["at_ms"] for it in events if it["event"] == "dead") / 1e3 - began)
    yield row("failover", "until redis answers again", "s", answered, against="s until the death is noticed", reference=median(noticed), at_most=2, goal="≤ 2")


def published(lab: Lab, quick: bool) -> Iterator[Row]:
    """redis at a published port. Each client is one pair of veth devices away from the server's machine."""
    link = """unshare --net sleep 9999 >/dev/null 2>&1 & sleep 0.5; ip link add out type veth peer name in netns $!
        ip address add 192.0.2.1/24 dev out; ip link set out up
        nsenter --net --target $! sh -ec 'ip address add 192.0.2.2/24 dev in; ip link set in up'; echo $!"""
    with docks(lab, "redis") as (apart, podman, image):
        apart.call("run", "-d", "-p", "6380:6379", "--image", image, "--", *REDIS)
        podman("run", "-d", "-p", "6380:6379", image, *REDIS)
        beyond = ("beside", "nsenter", "--net", "--target", podman("beside", "sh", "-ec", link).strip())
        ways: list[tuple[Command, str]] = [
            (functools.partial(client, apart), addresses(apart)[0]),
            (functools.partial(podman, *beyond), "192.0.2.1"),
        ]
        for figure, size, count in (("GET of 3 bytes", 3, 200_000), ("GET of 256 KiB", 256 << 10, 10_000)):
            load = ("redis-benchmark", "-p", "6380", "--csv", "-d", str(size), "-h")
            own: list[float] = []
            peer: list[float] = []
            for _ in range(3 if quick else 9):
                for (call, address), samples in zip(ways, (own, peer), strict=True):
                    again(functools.partial(call, *load, address, "-t", "set", "-n", "1"), "filling redis")
                    samples.append(float(call(*load, address, "-t", "get", "-n", str(count)).splitlines()[1].split('"')[3]))
            yield row("published", figure, "per s", own, against="podman, per s", reference=median(peer), at_least=1, goal="≥ 1")


def private(lab: Lab, quick: bool) -> Iterator[Row]:
    """A redis with a published port and 50 idle clients moves in turns with one that has the cluster's network."""
    run(HERE.parent / "scripts/make-image", lab.work / "layout", "redis")
    with Lab(lab.dunlin, 3, ["--own-files"]) as apart, contextlib.ExitStack() as clients:
        image, both = ("--image", f"oci:{lab.work}/layout:redis", "--", *REDIS), []
        for port, options in (("7000", ("-p", "7000:7000")), ("7001", HOST)):
            both.append(Workload(None, int(apart.call("run", "-d", *options, *image, "--port", port))))
            server = ("-h", addresses(apart)[0], "-p", port)
            again(functools.partial(client, apart, "redis-cli", *server, "ping"), "the start of redis")
            idle = [lab.dunlin, "--lab", apart.name, "lab", "exec", "client", "--", "redis-benchmark", *server, "-I", "-c", "50"]
            clients.enter_context(Server(idle, wait=False))
        own: list[float] = []
        plain: list[float] = []
        for node in ["n2", "n3", "n1"] * (2 if quick else 7):
            for redis, samples in zip(both, (own, plain), strict=True):
                time.sleep(1)
                samples.append(apart.move(redis, node)["freeze_ms"])
    yield row("private", "freeze of redis", "ms", own, against="on the cluster's network, ms", reference=median(plain), at_most=1.3, goal="≤ 1.3")


def compose(lab: Lab, quick: bool) -> Iterator[Row]:
    """`up -d` of ten containers with a present image, each with a named volume, in the project's network."""
    with docks(lab, "shell") as (apart, podman, image):
        limits = {"nofile": 4096, "nproc": 4096}
        common = {"image": image, "command": ["sleep", "1000"], "stop_signal": "SIGKILL", "restart": "always", "ulimits": limits}
        services = {f"app{number}": common | {"volumes": [f"data{number}:/data"]} for number in range(10)}
        file = lab.work / "compose.yaml"
        file.write_text(json.dumps({"services": services, "volumes": {f"data{number}": {} for number in range(10)}}))
        ways: list[Command] = [functools.partial(apart.call, "compose"), functools.partial(podman, "compose")]
        own: list[float] = []
        peer: list[float] = []
        for _ in range(3 if quick else 7):
            for call, samples in zip(ways, (own, peer), strict=True):
                samples.append(milliseconds(call, "-f", str(file), "-p", "ten", "up", "-d"))
                if call is ways[1] and len(podman("ps", "--quiet").split()) != len(services):
                    raise Broken("podman-compose has not started all containers")
                call("-f", str(file), "-p", "ten", "down", "--volumes")
    yield row("compose", "up of ten containers", "ms", own, against="podman-compose, ms", reference=median(peer), at_most=0.5, goal="≤ 0.5")


if __name__ == "__main__":
    main("containers", __doc__, [pause, freeze, start, failover, published, private, compose])
