# Locks of a file that is mapped through the same descriptor, as etcd has it.
#
# expect: moves
# with: own files
import fcntl
import mmap
import os
import struct

from state import same, turn, wrong


def lock_description(file):
    fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqq", fcntl.F_WRLCK, 0, 0, 0, 0))


def lock_whole(file):
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


file = os.open("store", os.O_RDWR | os.O_CREAT, 0o600)
os.write(file, b"intact".ljust(4096))
lock_description(file)
lock_whole(file)
view = mmap.mmap(file, 4096, prot=mmap.PROT_READ)
while turn():
    same("the content", view[:6], b"intact")
    other = os.open("store", os.O_RDWR)
    for lock in (lock_description, lock_whole):
        try:
            lock(other)
            wrong("another gets the lock, too")
        except BlockingIOError:
            pass
    os.close(other)
