"""Clients that keep a server busy. Each writes its name for a right answer, and anything else for a failure."""

import abc
import os
import signal
import subprocess
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from lab import ENVIRONMENT, Broken, Lab, until_none

CALLERS = ["a", "b", "c"]
CALLER = """client={name}
for ((i = 1; ; i++)); do
  said=$( (set -eo pipefail; {request}) 2>&1)
  status=$?
  ((status == 0)) && echo $client || echo "request $i of $client has ended with $status at $(date -u +%T):" $said
  sleep 0.2
done &"""
SESSION = """{{ ({session}) 2>&1; echo "the session has ended at $(date -u +%T)"; }} &"""
NOBODY = "65534"


@dataclass
class Clients:
    """Three callers, which connect for each request, and maybe one that keeps its connection."""

    variables: str
    request: str
    session: str | None

    def names(self) -> list[str]:
        return [*CALLERS, "session"] if self.session else CALLERS

    def command(self, address: str) -> list[str]:
        jobs = [CALLER.format(name=name, request=self.request) for name in CALLERS]
        if self.session:
            jobs.append(SESSION.format(session=self.session))
        return ["bash", "-c", "\n".join([f"AT={address} {self.variables}", *jobs, "wait"])]


class Load(abc.ABC):
    def __init__(self, clients: Clients) -> None:
        self.names = clients.names()

    @abc.abstractmethod
    def output(self, node: str) -> str:
        """What the clients have written. `node` is one that is on."""

    @abc.abstractmethod
    def close(self) -> None: ...

    def successes(self, node: str) -> Counter[str]:
        lines = self.output(node).splitlines()
        if failures := [line for line in lines if line not in self.names]:
            raise Broken(f"{len(failures)} of {len(lines)} requests of the load have failed: {failures[:3]}")
        return Counter(lines)

    def check(self, node: str) -> int:
        """Waits for two more answers to each client, so that none hangs unnoticed. Returns the number of all answers."""
        wanted = self.successes(node) + Counter(self.names * 2)

        def complaint() -> str | None:
            missing = wanted - self.successes(node)
            return f"these clients of the load get no answers: {', '.join(missing)}" if missing else None

        until_none(complaint)
        return self.successes(node).total()


class OutsideLoad(Load):
    """Goes on while the server is frozen. It has this machine's files, so it runs as a user who may change none."""

    def __init__(self, lab: Lab, clients: Clients) -> None:
        super().__init__(clients)
        self.directory = tempfile.TemporaryDirectory()
        self.log = Path(self.directory.name, "log")
        enter = ["nsenter", f"--net=/run/netns/dunlin-{lab.name}-client", "--setuid", NOBODY, "--setgid", NOBODY]
        with self.log.open("a") as log:
            self.shell = subprocess.Popen([*enter, *clients.command(lab.outside)], stdin=subprocess.DEVNULL, stdout=log,
                                          stderr=log, cwd="/", env=ENVIRONMENT, process_group=0)

    def output(self, node: str) -> str:
        return self.log.read_text(errors="replace")

    def close(self) -> None:
        os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.wait()
        self.directory.cleanup()


class InsideLoad(Load):
    """Starts beside the server, and is drained too."""

    def __init__(self, lab: Lab, clients: Clients, user: str) -> None:
        super().__init__(clients)
        self.lab = lab
        run = ["--node", "n1", "run", "-d", "--cwd", "/", "--user", user, "--name", "load"]
        lab.must(*run, "--", *clients.command("127.0.0.1"))

    def output(self, node: str) -> str:
        return self.lab.must("--node", node, "logs", "load")

    def close(self) -> None:
        self.lab.call("stop", "load")
