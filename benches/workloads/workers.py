"""workers.py LOG PROCESSES SOCKETS MIB: a parent and its forked workers, which share TCP connections and memory, and sleep."""

import os
import signal
import socket
import sys
from pathlib import Path

processes, sockets, mebibytes = map(int, sys.argv[2:])
memory = os.urandom(mebibytes << 20)
listener = socket.create_server(("127.0.0.1", 0))
pairs = [(socket.create_connection(listener.getsockname()), listener.accept()) for _ in range(sockets // 2)]
if all(os.fork() for _ in range(processes - 1)):
    Path(sys.argv[1]).write_text("ready\n")
signal.pause()
