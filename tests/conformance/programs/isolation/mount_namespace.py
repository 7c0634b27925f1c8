# A mount namespace of its own.
#
# expect: moves
# as: root
import ctypes
import os
from pathlib import Path

from state import same, turn

libc = ctypes.CDLL(None)
same("unshare", (libc.unshare(0x2_0000), libc.mount(None, b"/", None, 0x4_4000, None)), (0, 0))
os.makedirs("masked/below")
same("mount", libc.mount(b"tmpfs", b"masked", b"tmpfs", 0, None), 0)
Path("masked/above").write_text("text")
with open("log", "ab", buffering=0) as log:
    while count := turn():
        log.write(b"x")
        same("the mount", (os.listdir("masked"), Path("masked/above").read_text()), (["above"], "text"))
        same("a file outside the mount", Path("log").stat().st_size, count)
