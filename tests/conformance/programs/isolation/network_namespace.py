# A network namespace with only a loopback device, and the sockets in it.
#
# expect: moves
# as: root
import ctypes
import fcntl
import os
import socket
import struct
from pathlib import Path

from state import same, turn

libc = ctypes.CDLL(None)
same("unshare", libc.unshare(0x4000_0000), 0)
fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sH22x", b"lo", 1))
setting = Path("/proc/sys/net/core/somaxconn")
setting.write_text("77")
listener = socket.create_server(("", 80))
client = socket.create_connection(("127.0.0.1", 80))
server, _ = listener.accept()
abstract = socket.create_server("\0name", family=socket.AF_UNIX)
devices = socket.if_nameindex()
client.send(b"x")
kept = os.open(setting, os.O_RDONLY)
while turn():
    same("the open setting", os.pread(kept, 9, 0), b"77\n")
    same("the connection", (server.recv(1), client.send(b"x")), (b"x", 1))
    same("the network", (socket.if_nameindex(), setting.read_text()), (devices, "77\n"))
    for named in listener, abstract:
        with socket.socket(named.family) as caller:
            caller.connect(named.getsockname())
            named.accept()[0].close()
