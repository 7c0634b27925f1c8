# Memory with a descriptor (memfd_create): open twice, sealed, of its owner.
#
# expect: moves
import fcntl
import os
from state import same, turn

F_ADD_SEALS, F_GET_SEALS, F_SEAL_SHRINK = 1033, 1034, 2
memory = os.memfd_create("notes", os.MFD_ALLOW_SEALING | os.MFD_CLOEXEC)
os.ftruncate(memory, 8192)
fcntl.fcntl(memory, F_ADD_SEALS, F_SEAL_SHRINK)
again = os.open(f"/proc/self/fd/{memory}", os.O_RDONLY)
before = os.fstat(memory)
while number := turn():
    text = b"%08d" % number
    os.pwrite(memory, text, 4096)
    same("what was written, read through the other description", os.pread(again, 8, 4096), text)
    same("its seals", fcntl.fcntl(again, F_GET_SEALS), F_SEAL_SHRINK)
    same("its name", os.readlink(f"/proc/self/fd/{again}"), "/memfd:notes (deleted)")
    now = os.fstat(again)
    for name in ("st_uid", "st_gid", "st_mode", "st_size"):
        same(name, getattr(now, name), getattr(before, name))
