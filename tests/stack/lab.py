"""A lab whose nodes share no files, as its operator uses it."""

import contextlib
import ctypes
import errno
import json
import os
import select
import shutil
import signal
import subprocess
import time
from pathlib import Path

NODES = ["n1", "n2", "n3"]
# Only what hangs takes longer.
PATIENCE, COMMAND_PATIENCE = 300, 900
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))
ENVIRONMENT = {"PATH": f"/usr/sbin:/usr/bin:/sbin:/bin:{POSTGRES}", "RUST_LOG": os.environ.get("RUST_LOG", "info")}


class Broken(Exception):
    """A promise was not kept."""


def say(text):
    print(f"{time.strftime('%T', time.gmtime())} {text}\n", end="", flush=True)


def until_none(complaint):
    deadline = time.monotonic() + PATIENCE
    while said := complaint():
        if time.monotonic() > deadline:
            raise Broken(f"after {PATIENCE} s: {said}")
        time.sleep(0.5)


class Lab:
    def __init__(self, binary):
        # scripts/test takes down a lab with such a name if its process is gone.
        self.name = f"t-stack-{os.getpid()}"
        self.command = [binary, "--lab", self.name]
        self.state, self.disks = Path("/run/dunlin/lab", self.name), Path("/var/lib/dunlin/lab", self.name)

    def up(self, disk="1G"):
        self.must("lab", "up", "--own-files", "--disk", disk, "--gateway", ",".join(NODES))
        status = self.json("lab", "status")
        self.inside, self.outside = status["inside_address"], status["outside_address"]

    def call(self, *words):
        return subprocess.run([*self.command, *map(str, words)], stdin=subprocess.DEVNULL, capture_output=True, cwd="/",
                              env=ENVIRONMENT, errors="replace", timeout=COMMAND_PATIENCE, check=False)

    def must(self, *words):
        done = self.call(*words)
        if done.returncode:
            raise Broken(f"{words} has ended with {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout

    def json(self, *words):
        done = self.call(*words, "--json")
        if not done.stdout:
            raise Broken(f"{words} has ended with {done.returncode}: {done.stderr}")
        return json.loads(done.stdout)

    def faults(self, node: str) -> list[dict[str, str]]:
        """Those of `status`. The steps part services from their files on purpose, so that does not count."""
        checks = self.json("--node", node, "status")["checks"]
        return [check for check in checks if not check["ok"] and not check["text"].endswith(" for its files")]

    def complaints(self, node):
        return [check["text"] for check in self.faults(node)]

    def outages(self, node: str) -> list[str]:
        """The complaints about services and volumes."""
        return [check["text"] for check in self.faults(node) if check["topic"] in ("services", "volumes")]

    def absences(self):
        """What keeps the cluster from bearing the loss of another node."""
        checks = [check for node in NODES for check in self.json("--node", node, "status")["checks"]]
        return [it["text"] for it in checks if not it["ok"] and it["topic"] in ("deaths", "gateway", "paths")]

    def enter_client(self):
        """Moves the calling thread to the host outside the cluster."""
        with open(f"/run/netns/dunlin-{self.name}-client") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), "setns")

    def shut_down(self, node):
        """Does what systemd does before the power goes."""
        daemon = os.pidfd_open(int((self.state / node / "daemon.pid").read_text().split()[0]))
        signal.pidfd_send_signal(daemon, signal.SIGTERM)
        if not select.select([daemon], [], [], PATIENCE)[0]:
            raise Broken(f"the daemon of {node} outlives SIGTERM")
        os.close(daemon)
        config = self.state / node / "node.toml"
        done = self.call("lab", "exec", node, "--", self.command[0], "node", "--config", config, "--shut-down", 20)
        with open(self.state / node / "daemon.log", "a") as log:
            log.write(done.stderr)
        if done.returncode:
            raise Broken(f"the shutdown of {node} has ended with {done.returncode}")
        subprocess.run(["sync", "-f", self.filler(node).parent], check=True)

    def filler(self, node):
        return self.disks / f"{node}.layers" / "filler"

    def fill(self, node):
        with open(self.filler(node), "ab") as file:
            for size in (1 << 24, 1 << 18, 1 << 12):
                try:
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
            os.fsync(file)

    def make_room(self, node):
        self.filler(node).unlink()
        subprocess.run(["sync", "-f", self.filler(node).parent], check=True)

    def keep_logs(self, place):
        for node in NODES:
            (place / node).mkdir(parents=True)
            for log in [*self.state.glob(f"{node}/*.log"), *self.disks.glob(f"{node}/*")]:
                with contextlib.suppress(OSError):
                    shutil.copy(log, place / node)
        for words in (["events"], ["ps", "-a"], ["volumes"], ["status"]):
            done = self.call(*words)
            (place / words[0]).write_text(done.stdout + done.stderr)
