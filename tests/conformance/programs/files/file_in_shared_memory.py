# An open file below /dev/shm that was deleted.
#
# expect: moves
import os
from state import same, turn

name = f"/dev/shm/conformance-{os.getpid()}"
file = os.open(name, os.O_RDWR | os.O_CREAT, 0o600)
os.write(file, b"text")
os.unlink(name)
while turn():
    same("its contents", os.pread(file, 10, 0), b"text")
