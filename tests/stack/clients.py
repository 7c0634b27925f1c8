"""Clients outside the cluster. Each gives every request to the stack and to its undisturbed twin, and compares."""

import contextlib
import http.client
import json
import os
import socket
import threading
import time

import psycopg2
import redis
from files.ledgers import Postgres, Redis, digest

TWIN = "127.0.0.1"
PAUSE = 0.2
ERRORS = (OSError, http.client.HTTPException, psycopg2.Error, redis.RedisError)


class Web:
    """One connection to the application."""

    def __init__(self, host):
        self.era = time.monotonic_ns()
        self.connection = http.client.HTTPConnection(host, timeout=90)
        self.close = self.connection.close

    def fileno(self):
        return sock.fileno() if (sock := self.connection.sock) else -1

    def get(self, path):
        self.connection.request("GET", path)
        response = self.connection.getresponse()
        if response.status != 200:
            raise http.client.HTTPException(response.status)
        return response.read()

    def enter(self, number):
        return json.loads(self.get(f"/{self.era}/{number}"))

    def content(self):
        return digest(self.get("/page"))


class Page(Web):
    """A new connection for each download."""

    def enter(self, _number):
        with contextlib.closing(self):
            return True, self.content()


class Client(threading.Thread):
    def __init__(self, lab, name, needs, connect):
        super().__init__(name=name, daemon=True)
        self.lab, self.needs, self.connect = lab, set(needs), connect
        self.confirmed, self.errors, self.wrong = 0, [], None
        self.connection, self.is_ending = None, False

    def run(self):
        self.lab.enter_client()
        try:
            self.compare_with(self.connect(TWIN))
        except ERRORS as error:
            self.wrong = f"the twin has failed: {error!r}"

    def compare_with(self, twin):
        while not self.is_ending:
            _, expected = twin.enter(self.confirmed)
            answer = self.insist()
            if answer != expected:
                self.wrong = f"request {self.confirmed} got {answer}, and {expected} from the twin"
                return
            self.confirmed += 1
            time.sleep(PAUSE)

    def insist(self):
        is_repeated = False
        while True:
            try:
                self.connection = self.connection or self.connect(self.lab.outside)
                is_new, answer = self.connection.enter(self.confirmed)
                return answer if is_new or is_repeated else "the answer to a repetition"
            except ERRORS as error:
                self.errors.append(f"{time.strftime('%T', time.gmtime())} {error!r}")
                self.connection, is_repeated = None, True
                time.sleep(0.5)

    def hang_up(self):
        """Ends the wait for a server that may be gone."""
        if connection := self.connection:
            with contextlib.suppress(*ERRORS), socket.socket(fileno=os.dup(connection.fileno())) as copy:
                copy.shutdown(socket.SHUT_RDWR)

    def has_equal_content(self):
        return self.connect(TWIN).content() == self.connect(self.lab.outside).content()


def all_clients(lab):
    return [
        Client(lab, "app", ["web", "app", "db", "cache"], Web),
        Client(lab, "web", ["web"], Page),
        Client(lab, "db", ["db"], lambda host: Postgres(host, "client")),
        Client(lab, "cache", ["cache"], lambda host: Redis(host, 6380, "client")),
        Client(lab, "box", ["box"], lambda host: Redis(host, 6379, "client")),
    ]
