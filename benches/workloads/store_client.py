"""store_client.py HOST KEYS CONNECTIONS: changes a random value about once a millisecond, until its input ends.

Each answer has the value's old first byte, which must be the last one written. Prints the end and the ms of all answers.
"""

import gc
import json
import random
import select
import socket
import sys
import time

gc.disable()
servers = [socket.create_connection((sys.argv[1], 6379)).makefile("rwb") for _ in range(int(sys.argv[3]))]
answers: list[tuple[float, float]] = []
written: dict[int, int] = {}
while not select.select([sys.stdin], [], [], 0.001)[0]:
    server, key, byte = random.choice(servers), random.randrange(int(sys.argv[2])), random.randrange(128)
    began = time.monotonic()
    server.write(b"BITFIELD %08d SET i8 0 %d\r\n" % (key, byte))
    server.flush()
    assert server.readline() == b"*1\r\n"
    before = int(server.readline()[1:])
    answers.append((time.time(), (time.monotonic() - began) * 1e3))
    assert written.get(key, before) == before, f"key {key} has lost a write"
    written[key] = byte
print(json.dumps(answers))
