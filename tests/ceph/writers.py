"""Clients outside the cluster that write without a rest, and know what was confirmed."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from clients import Client
from files.ledgers import Postgres, Redis, entry
from lab import Broken, Lab, until_none

BOOK = "client"
PAUSE_SECONDS = 0.02


class Writer(Client):
    def __init__(self, lab: Lab, name: str, connect: Callable[[str], Postgres | Redis]) -> None:
        super().__init__(lab, name, [name], connect)
        self.longest_wait_seconds = 0.0

    def run(self) -> None:
        self.lab.enter_client()
        while not self.is_ending:
            start = time.monotonic()
            answer = self.insist()
            self.longest_wait_seconds = max(self.longest_wait_seconds, time.monotonic() - start)
            # Each answer begins with the number of entries that the server has.
            if answer[0] != self.confirmed + 1:
                self.wrong = f"write {self.confirmed + 1} got {answer}"
                return
            self.confirmed += 1
            time.sleep(PAUSE_SECONDS)

    def until_served(self) -> None:
        goal = self.confirmed + 100

        def is_waiting() -> str | None:
            if not self.is_alive():
                raise Broken(f"the client of {self.name} has ended: {self.wrong}")
            return f"{self.name} does not answer: {self.errors[-1:]}" if self.confirmed < goal else None

        until_none(is_waiting)

    def read_entries(self) -> dict[int, str]:
        with closing(self.connect(self.lab.outside)) as server:
            if isinstance(server, Postgres):
                return dict(server.ask("select number, text from entries"))
            words = server.ask("hgetall", BOOK)
            return {int(number): text.decode() for number, text in zip(words[::2], words[1::2])}

    def check_entries(self) -> None:
        confirmed = self.confirmed
        # The main thread stays out of the lab, because `lab down` kills each process that is in it.
        with ThreadPoolExecutor(1, initializer=self.lab.enter_client) as outside:
            stored = outside.submit(self.read_entries).result()
        if lost := [number for number in range(confirmed) if stored.get(number) != entry(number)[0]]:
            raise Broken(f"{self.name} has lost {len(lost)} of {confirmed} confirmed writes: {lost[:10]}")


def all_writers(lab: Lab) -> list[Writer]:
    return [
        Writer(lab, "postgres", lambda host: Postgres(host, BOOK)),
        Writer(lab, "redis", lambda host: Redis(host, 6379, BOOK)),
    ]
