# A file in memory (memfd_create(2)), its contents and its seals.
#
# expect: moves
import fcntl, os
from state import same, turn, wrong

file = os.memfd_create("notes", os.MFD_ALLOW_SEALING)
os.write(file, b"sealed text")
fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_WRITE)
while turn():
    same("its contents", os.pread(file, 100, 0), b"sealed text")
    same("its seals", fcntl.fcntl(file, fcntl.F_GET_SEALS), fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_WRITE)
    same("its name", os.readlink(f"/proc/self/fd/{file}"), "/memfd:notes (deleted)")
    try:
        os.write(file, b"x")
        wrong("it can be written in spite of its seal")
    except PermissionError:
        pass
