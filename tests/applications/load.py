"""Clients that keep a server busy. Each repeats one request, and writes a line about it."""

import abc
import os
import signal
import subprocess
import tempfile
from collections import Counter
from pathlib import Path

from lab import ENVIRONMENT, Broken, Lab, until_none

CLIENTS = ["a", "b", "c"]
SCRIPT = """for client in {clients}; do
  for ((i = 1; ; i++)); do
    said=$( (set -eo pipefail; AT={address}; {request}) 2>&1)
    status=$?
    ((status == 0)) && echo $client || echo "request $i of $client has ended with $status at $(date -u +%T):" $said
    sleep 0.2
  done &
done; wait"""
NOBODY = "65534"


def script(request: str, address: str) -> list[str]:
    return ["bash", "-c", SCRIPT.format(clients=" ".join(CLIENTS), address=address, request=request)]


class Load(abc.ABC):
    @abc.abstractmethod
    def output(self, node: str) -> str:
        """What the clients have written. `node` is one that is on."""

    @abc.abstractmethod
    def close(self) -> None: ...

    def successes(self, node: str) -> Counter[str]:
        lines = self.output(node).splitlines()
        if failures := [line for line in lines if line not in CLIENTS]:
            raise Broken(f"{len(failures)} of {len(lines)} requests of the load have failed: {failures[:3]}")
        return Counter(lines)

    def check(self, node: str) -> int:
        """Waits for two more answers to each client, so that none hangs unnoticed. Returns the number of all answers."""
        wanted = self.successes(node) + Counter(CLIENTS * 2)
        until_none(lambda: not self.successes(node) >= wanted and "a client of the load gets no answers")
        return self.successes(node).total()


class OutsideLoad(Load):
    """Goes on while the server is frozen. It has this machine's files, so it runs as a user who may change none."""

    def __init__(self, lab: Lab, request: str) -> None:
        self.directory = tempfile.TemporaryDirectory()
        self.log = Path(self.directory.name, "log")
        enter = ["nsenter", f"--net=/run/netns/dunlin-{lab.name}-client", "--setuid", NOBODY, "--setgid", NOBODY]
        with self.log.open("a") as log:
            self.shell = subprocess.Popen([*enter, *script(request, lab.outside)], stdin=subprocess.DEVNULL, stdout=log,
                                          stderr=log, cwd="/", env=ENVIRONMENT, process_group=0)

    def output(self, node: str) -> str:
        return self.log.read_text(errors="replace")

    def close(self) -> None:
        os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.wait()
        self.directory.cleanup()


class InsideLoad(Load):
    """Starts beside the server, and is drained too."""

    def __init__(self, lab: Lab, request: str, user: str) -> None:
        self.lab = lab
        lab.must("--node", "n1", "run", "-d", "--cwd", "/", "--user", user, "--name", "load", "--", *script(request, "127.0.0.1"))

    def output(self, node: str) -> str:
        return self.lab.must("--node", node, "logs", "load")

    def close(self) -> None:
        self.lab.call("stop", "load")
