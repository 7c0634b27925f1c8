"""by_name.py serve PATH | by_name.py call PATH COUNT: an echo at a unix socket, and its client.

The client prints two medians in microseconds: of a new connection with one byte each way, and of a round trip.
"""

import socket
import sys
import time
from collections.abc import Callable
from statistics import median


def serve(path: str) -> None:
    """Serves one connection at a time."""
    listener = socket.create_server(path, family=socket.AF_UNIX)
    while True:
        with listener.accept()[0] as connection:
            while byte := connection.recv(1):
                connection.send(byte)


def trip(connection: socket.socket) -> socket.socket:
    """One byte each way."""
    connection.send(b"x")
    if connection.recv(1) != b"x":
        sys.exit("no echo")
    return connection


def connect(path: str) -> socket.socket:
    """Returns when the server has answered."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path)
    return trip(connection)


def took_us(count: int, work: Callable[[], object]) -> float:
    """The median."""
    times = []
    for _ in range(count):
        began = time.perf_counter()
        work()
        times.append(time.perf_counter() - began)
    return median(times) * 1e6


if sys.argv[1] == "serve":
    serve(sys.argv[2])
new = took_us(int(sys.argv[3]), lambda: connect(sys.argv[2]).close())
kept = connect(sys.argv[2])
print(new, took_us(int(sys.argv[3]), lambda: trip(kept)))
