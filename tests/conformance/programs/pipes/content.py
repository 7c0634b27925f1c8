# A pipe with bytes in it, its size and its flags.
#
# expect: moves
import fcntl, os
from state import same, turn

read, write = os.pipe2(os.O_NONBLOCK)
fcntl.fcntl(write, fcntl.F_SETPIPE_SZ, 16384)
os.write(write, b"first")
while turn():
    os.write(write, b"next")
    same("the oldest bytes", os.read(read, 5), b"first")
    same("the bytes after them", os.read(read, 100), b"next")
    os.write(write, b"first")
    same("its size", fcntl.fcntl(read, fcntl.F_GETPIPE_SZ), 16384)
    same("its flags", fcntl.fcntl(read, fcntl.F_GETFL) & os.O_NONBLOCK, os.O_NONBLOCK)
