"""Numbered entries in PostgreSQL or redis. An entry can be repeated, and its answer depends on all before it.

`enter` returns whether the entry was new, and the answer. No connection is made again unnoticed.
"""

import hashlib
import random
import socket

import psycopg2
import redis

# A peer that has lost its power closes nothing.
PROBE_SECONDS, PROBES = 2, 30


def entry(number):
    """A text, and the number of an earlier entry."""
    chance = random.Random(number)
    return chance.randbytes(chance.choice([10, 100, 100, 1500])).hex(), chance.randint(0, number)


def digest(value):
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


class Postgres:
    def __init__(self, host, book):
        self.book = book
        self.connection = psycopg2.connect(
            host=host, user="postgres", connect_timeout=60,
            keepalives_idle=PROBE_SECONDS, keepalives_interval=PROBE_SECONDS, keepalives_count=PROBES)
        self.connection.autocommit = True
        self.fileno, self.close = self.connection.fileno, self.connection.close

    def ask(self, query, *values):
        with self.connection.cursor() as cursor:
            cursor.execute(query, values)
            return cursor.fetchall()

    def enter(self, number):
        text, earlier = entry(number)
        # A repetition writes too. So its answer also waits for the disk.
        [(is_new, *sums)] = self.ask(
            """with new as (insert into entries values (%s, %s, %s) on conflict do nothing returning text)
               update books set count = count + (select count(*) from new),
                                chain = coalesce((select md5(chain || text) from new), chain)
               where book = %s returning exists (table new), count, chain""", self.book, number, text, self.book)
        found = self.ask("select text from entries where book = %s and number = %s", self.book, earlier)
        return is_new, [*sums, digest(found)]

    def content(self):
        return digest(self.ask("select * from entries order by book, number"))


class Redis:
    def __init__(self, host, port, book):
        self.book = book
        probes = {socket.TCP_KEEPIDLE: PROBE_SECONDS, socket.TCP_KEEPINTVL: PROBE_SECONDS, socket.TCP_KEEPCNT: PROBES}
        self.connection = redis.Connection(
            host, port, socket_connect_timeout=60, socket_keepalive=True, socket_keepalive_options=probes)
        self.connection.connect()
        self.fileno, self.close = self.connection._sock.fileno, self.connection.disconnect

    def ask(self, *words):
        self.connection.send_command(*words)
        return self.connection.read_response()

    def enter(self, number):
        text, earlier = entry(number)
        is_new = self.ask("hset", self.book, number, text) == 1
        return is_new, [self.ask("hlen", self.book), digest(self.ask("hget", self.book, earlier))]

    def content(self):
        books = [self.ask("hgetall", book) for book in sorted(self.ask("keys", "*"))]
        return digest([sorted(zip(book[::2], book[1::2])) for book in books])
