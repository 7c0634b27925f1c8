# User namespaces within each other, with their maps, their limits and a namespace that one owns.
#
# expect: moves
import ctypes
import os
import socket
from pathlib import Path

from state import same, turn

libc = ctypes.CDLL(None)
own, limit = Path("/proc/self"), Path("/proc/sys/user/max_user_namespaces")
for inside in 0, 5:
    user, group = os.getuid(), os.getgid()
    same("unshare", libc.unshare(0x1400_0000), 0)
    for name, text in ("setgroups", "deny"), ("uid_map", f"{inside} {user} 1"), ("gid_map", f"{inside} {group} 1"):
        (own / name).write_text(text)
    if inside == 0:
        limit.write_text("1")
kept_map, kept_status = (os.open(own / name, os.O_RDONLY) for name in ("uid_map", "status"))
while turn():
    same("its open map", os.pread(kept_map, 99, 0).split(), [b"5", b"0", b"1"])
    same("its user in its open status", b"\nUid:\t5\t" in os.pread(kept_status, 999, 0), True)
    same("its IDs", (os.getresuid(), os.getgid()), ((5, 5, 5), 5))
    same("its maps", [(own / it).read_text().split() for it in ("uid_map", "setgroups")], [["5", "0", "1"], ["deny"]])
    same("one more namespace", libc.unshare(0x1000_0000), -1)
    same("a right of the machine's root", libc.mknod(b"device", 0o20600, 0x101), -1)
    socket.sethostname("mine")
