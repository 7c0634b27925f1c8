"""main.py DUNLIN [wiki|git|metrics]…: stacks of real software run from their compose files, and meet what production brings.

Under load, each has all nodes rebooted, is updated, gets an update that fails, and loses the power of each node in turn.
"""

import functools
import http.client
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "stack"))

from lab import ENVIRONMENT, NODES, Broken, Lab, say, until_none
from users import Author, Committer, Refused, User, Watcher

USERS: dict[str, type[User]] = {"wiki": Author, "git": Committer, "metrics": Watcher}
LAYOUT = HERE.parents[1] / "target/roots/images"
PAUSE = 0.2
ERRORS = (Refused, OSError, http.client.HTTPException, ValueError, subprocess.TimeoutExpired)


class Load(threading.Thread):
    """Makes requests from outside the cluster, without repeating a failed one."""

    def __init__(self, lab: Lab, user: User) -> None:
        super().__init__(daemon=True)
        self.lab = lab
        self.user = user
        self.confirmed: list[int] = []
        self.errors: list[str] = []
        self.losses: list[int] | None = None
        self.ending = threading.Event()

    def run(self) -> None:
        self.lab.enter_client()
        while not self.ending.wait(PAUSE):
            number = len(self.confirmed) + len(self.errors)
            try:
                self.user.request(number)
                self.confirmed.append(number)
            except ERRORS as error:
                self.errors.append(f"{time.strftime('%T', time.gmtime())} {error!r:.500}")
        self.losses = self.user.losses(self.confirmed)

    def until_served(self) -> None:
        goal = len(self.confirmed) + 5
        until_none(lambda: len(self.confirmed) < goal and f"no request succeeds: {self.errors[-3:]}")


class Trial:
    def __init__(self, lab: Lab, name: str, work: Path) -> None:
        self.lab = lab
        self.name = name
        self.variables = work / "variables"
        self.load = Load(lab, USERS[name](lab.outside, work))

    def up(self, *options: str, release: str = "", mistake: str = "") -> subprocess.CompletedProcess[str]:
        values = {"IMAGES": f"oci:{LAYOUT}", "ADDRESS": self.lab.outside, "PASSWORD": "open-sesame", "RELEASE": release, "MISTAKE": mistake}
        self.variables.write_text("".join(f"{key}={value}\n" for key, value in values.items()))
        file = HERE / self.name / "compose.yaml"
        done: subprocess.CompletedProcess[str] = self.lab.call("compose", "-f", file, "--env-file", self.variables, "up", "-d", *options)
        if bool(done.returncode) != bool(mistake):
            raise Broken(f"`up` has ended with {done.returncode}: {done.stdout}{done.stderr}")
        return done

    def pids(self) -> dict[str, int]:
        return {row["service"]: row["pid"] for row in self.lab.json("compose", "-p", self.name, "ps")}

    def until_well(self) -> None:
        until_none(lambda: self.lab.absences() or self.lab.complaints("n1"))

    def step(self, title: str, action: Callable[[], object]) -> list[str]:
        """Returns the errors of the requests meanwhile."""
        self.until_well()
        self.load.until_served()
        began = time.monotonic()
        earlier = len(self.load.errors)
        action()
        self.load.until_served()
        errors = self.load.errors[earlier:]
        say(f"{self.name}: {title}: {time.monotonic() - began:.0f} s, {len(errors)} failed requests")
        return errors

    def reboot(self) -> None:
        before = self.pids()
        self.lab.must("reboot", "--all")
        if self.pids() != before:
            raise Broken(f"a service has started anew: {before} became {self.pids()}")

    def update(self) -> None:
        told = self.up(release="-2").stdout
        if told.count("is replaced") != 1:
            raise Broken(f"one image has changed, and `up` says: {told}")

    def update_badly(self) -> None:
        told = self.up(release="-2", mistake="--no-such-option").stderr
        if "no-such-option" not in told.replace("_", "-"):
            raise Broken(f"`up` does not show the log: {told}")

    def cut(self, node: str) -> None:
        other = min(set(NODES) - {node})
        self.lab.must("lab", "off", node)
        until_none(lambda: f"{node} is dead" not in self.lab.complaints(other) and f"nobody misses {node}")
        until_none(lambda: self.lab.outages(other))
        self.load.until_served()
        self.lab.must("lab", "on", node)

    def run(self) -> None:
        self.up("--copies", "2", "--volume-size", "512M")
        say(f"{self.name}: it is up")
        self.load.start()
        if errors := self.step("all nodes reboot", self.reboot):
            raise Broken(f"requests have failed in the reboots: {errors}")
        self.step("an update", self.update)
        self.step("an update that fails", self.update_badly)
        for node in NODES:
            self.step(f"{node} loses its power", functools.partial(self.cut, node))
        self.load.ending.set()
        self.load.join()
        if self.load.losses != []:
            raise Broken(f"confirmed requests are lost: {self.load.losses}")
        say(f"PASS  {self.name}: none of {len(self.load.confirmed)} confirmed requests is lost")


def make_images(names: tuple[str, ...]) -> None:
    LAYOUT.parent.mkdir(parents=True, exist_ok=True)
    for name in names:
        subprocess.run([HERE / "images/make", LAYOUT, name], check=True)
    release = ["--tag", f"{names[0]}-2", "--config.env", "RELEASE=2", "--no-history"]
    subprocess.run(["umoci", "config", "--image", f"{LAYOUT}:{names[0]}", *release], check=True)


def main(binary: str, *names: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    ENVIRONMENT["PATH"] += f":{HERE.parents[1]}/target/tools/bin"
    for name in names or USERS:
        make_images(USERS[name].images)
        lab = Lab(os.path.abspath(binary))
        with tempfile.TemporaryDirectory() as work:
            try:
                lab.up(disk="8G")
                Trial(lab, name, Path(work)).run()
            except Exception as error:
                place = HERE.parents[1] / "target/failed" / lab.name
                say(f"FAIL  {name}: {error}\nThe logs are in {place}.")
                lab.keep_logs(place)
                if os.environ.get("DUNLIN_HOLD"):
                    say(f"The lab {lab.name} stays until process {os.getpid()} is interrupted.")
                    signal.pause()
                raise
            finally:
                lab.must("lab", "down")


if __name__ == "__main__":
    main(*sys.argv[1:])
