"""The users of the stacks. Each makes one request at a time, and can tell at the end whether something confirmed is lost."""

import json
import subprocess
import time
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

PATIENCE = 60


class Refused(Exception):
    """A request has failed."""


class User:
    images: tuple[str, ...]
    """The first one is updated."""

    def __init__(self, address: str, work: Path) -> None:
        self.address = address
        self.work = work

    def ask(self, path: str, **fields: str) -> Any:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address}{path}", urllib.parse.urlencode(fields).encode(), PATIENCE) as response:
            return json.load(response)

    def request(self, number: int) -> None:
        raise NotImplementedError

    def losses(self, confirmed: list[int]) -> list[int]:
        raise NotImplementedError


class Author(User):
    images = ("mediawiki", "mariadb", "memcached")

    def api(self, **fields: str) -> Any:
        return self.ask("/mediawiki/api.php", format="json", formatversion="2", **fields)

    def request(self, number: int) -> None:
        answer = self.api(action="edit", title="Sightings", appendtext=f" {number}", token="+\\")
        if answer.get("edit", {}).get("result") != "Success":
            raise Refused(answer)

    def losses(self, confirmed: list[int]) -> list[int]:
        text = self.api(action="parse", page="Sightings", prop="wikitext")["parse"]["wikitext"]
        return sorted(set(confirmed) - set(map(int, text.split())))


class Committer(User):
    images = ("git", "postgres")

    def git(self, *words: str) -> str:
        settings = ["-c", "user.name=writer", "-c", "user.email=writer@example.org", "-c", "http.proxy="]
        command = ["git", "-C", str(self.work), *settings, *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
        if done.returncode:
            raise Refused(done.stderr)
        return done.stdout

    @property
    def remote(self) -> str:
        return f"http://writer:sesame@{self.address}/git/notes.git"

    def request(self, number: int) -> None:
        self.git("init", "--quiet")
        self.git("commit", "--allow-empty", "--message", str(number))
        # A later push must not bring back what the server has lost, so each has a branch of its own.
        self.git("push", self.remote, f"HEAD:refs/heads/{number}")

    def losses(self, confirmed: list[int]) -> list[int]:
        self.git("clone", "--mirror", self.remote, "copy")
        self.git("-C", "copy", "fsck")
        branches = self.git("-C", "copy", "branch", "--format=%(refname:short)").split()
        return sorted(set(confirmed) - set(map(int, branches)))


class Watcher(User):
    """Prometheus syncs no sample, so only the first one that was seen must last."""

    images = ("prometheus", "exporter")
    first_seen: float | None = None

    def is_up(self, at: float) -> bool:
        results = self.ask("/api/v1/query", query="up == 1", time=str(at))["data"]["result"]
        return bool(results)

    def request(self, _number: int) -> None:
        now = time.time()
        if not self.is_up(now):
            raise Refused("the exporter is down")
        self.first_seen = self.first_seen or now

    def losses(self, confirmed: list[int]) -> list[int]:
        return [] if self.first_seen and self.is_up(self.first_seen) else confirmed[:1]
