"""redis_pause.py HOST KEYS: reads random keys of DEBUG POPULATE until its input ends. Prints the longest pause in milliseconds."""

import random
import select
import socket
import sys
import time

server = socket.create_connection((sys.argv[1], 6379))
lines, last, longest = server.makefile("rb"), time.monotonic(), 0.0
print("ready", flush=True)
while not select.select([sys.stdin], [], [], 0.001)[0]:
    server.sendall(b"STRLEN key:%d\r\n" % random.randrange(int(sys.argv[2])))
    assert lines.readline() == b":1000\r\n"
    now = time.monotonic()
    last, longest = now, max(longest, now - last)
print(longest * 1e3)
