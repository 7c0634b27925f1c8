"""Three nodes that share no files, on links of 1 Gbit/s, and what a drain of the first one costs."""

import contextlib
import json
import re
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from drive.lab import Broken, Lab
from drive.outside import run

VOLUME = "/srv/data"
# The options of `dunlin run` that make it a plain volume.
PLAIN_VOLUME = ("--volume", VOLUME)
LINK_BYTES_PER_SECOND = 125e6


def mirror(size: str) -> tuple[str, ...]:
    """The options of `dunlin run` for a service whose volume is a mirror."""
    return (*PLAIN_VOLUME, "--copies", "2", "--volume-size", size, "--restart", "always")


@dataclass
class Drain:
    """One drain. The caller adds what its clients have seen before it and since its start, in ms."""

    began: float
    seconds: float
    sent_bytes: int
    freeze_ms: float
    slowest: float = 0
    slowest_before: float = 0
    late: int = 0

    def note(self, answers: list[tuple[float, float]]) -> "Drain":
        """Takes the time of each answer, and how many milliseconds it has taken."""
        since = [took for at, took in answers if at >= self.began]
        self.slowest, self.late = max(since), sum(took > 100 for took in since)
        self.slowest_before = max(took for at, took in answers if self.began - 4 < at < self.began)
        return self


class Cluster(Lab):
    """Programs start on n1. Clients come through n3, so the gateway stays where it is."""

    def __init__(self, dunlin: str) -> None:
        super().__init__(dunlin, 3, ["--own-files", "--gateway", "n3", "--rate", "1gbit"])

    def shell(self, script: str) -> str:
        return str(self.call("run", "--cwd", "/", "--", "sh", "-ec", script))

    def start(self, *words: str) -> None:
        """Starts the run `server`, with these arguments of `dunlin run`."""
        self.call("run", "-d", "--name", "server", "--cwd", "/", *words)

    def disk(self, node: str) -> Path:
        """A directory on the disk of a node, as this machine sees it."""
        return Path("/var/lib/dunlin/lab") / self.name / f"{node}.disk"

    def make_plain_directory(self, path: str) -> None:
        """Makes a directory of n1 directly on its ext4. The node's root is an overlayfs, which would slow a floor down."""
        below = "/var/lib/dunlin-containers/plain"
        self.shell(f"mkdir {below} {path}; mount --bind {below} {path}")

    def image(self, name: str) -> str:
        """Makes an image of scripts/make-image, and returns its id on n1."""
        run(Path(__file__).parents[2] / "scripts/make-image", self.work / "layout", name)
        return str(self.call("images", "pull", f"oci:{self.work}/layout:{name}")).strip()

    @contextlib.contextmanager
    def client(self, *argv: object) -> Iterator[subprocess.Popen[str]]:
        """A program on the outside host. It is killed at the end of the block."""
        command = [self.dunlin, "lab", "exec", "--name", self.name, "client", "--", *map(str, argv)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.kill()

    def drain(self, seconds_after: float = 10) -> Drain:
        """Lets the clients settle, drains n1 with default options, and lets them go on."""
        time.sleep(6)
        sent, began = self.sent_bytes(), time.time()
        self.call("drain", "n1")
        seconds, sent = time.time() - began, self.sent_bytes() - sent
        time.sleep(seconds_after)
        if any(volume["node"] == "n1" for volume in json.loads(self.call("volumes", "--json"))):
            raise Broken("a volume has stayed on n1")
        freezes = re.findall(r"has moved .*?stopped for ([\d.]+) ms", self.call("events"))
        return Drain(began, seconds, sent, max(map(float, freezes), default=0))
