"""An echo server, and a client that measures its longest waits.

    serve PORT          echoes each byte
    talk ADDRESS PORT   prints "ready", and its figures as JSON when its input ends
"""

import json
import select
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

PAUSE_S = 0.002
PATIENCE_S = 20


def serve(port: int) -> None:
    listener = socket.create_server(("", port))
    watched = [listener]
    print("ready", flush=True)
    while True:
        for one in select.select(watched, [], [])[0]:
            if one is listener:
                watched.append(listener.accept()[0])
                continue
            try:
                is_open = one.send(one.recv(1)) > 0
            except ConnectionError:
                is_open = False
            if not is_open:
                watched.remove(one)
                one.close()


def talk(server: tuple[str, int], keeps: bool) -> dict[str, float]:
    """Sends bytes over one connection, or each over a new one."""
    longest, failures, answers = 0.0, 0, 0
    connection: socket.socket | None = None
    while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
        began = time.monotonic()
        try:
            connection = connection or socket.create_connection(server, PATIENCE_S)
            connection.sendall(b"x")
            is_answered = connection.recv(1) == b"x"
        except OSError as error:
            print(error, file=sys.stderr)
            is_answered = False
        longest = max(longest, time.monotonic() - began)
        answers, failures = answers + is_answered, failures + (not is_answered)
        if connection and not (keeps and is_answered):
            connection.close()
            connection = None
    return {"longest_ms": longest * 1e3, "failures": failures, "answers": answers}


if sys.argv[1] == "serve":
    serve(int(sys.argv[2]))
else:
    with ThreadPoolExecutor() as pool:
        talks = {kind: pool.submit(talk, (sys.argv[2], int(sys.argv[3])), kind == "open") for kind in ("open", "new")}
        print("ready", flush=True)
        print(json.dumps({kind: one.result() for kind, one in talks.items()}))
