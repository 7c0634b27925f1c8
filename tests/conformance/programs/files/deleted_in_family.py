# A deleted file that is open twice, by itself and by a child: one file still.
#
# expect: moves
# with: tree
import os
import signal
from state import same, turn

writer = os.open("gone", os.O_RDWR | os.O_CREAT, 0o600)
reader = os.open("gone", os.O_RDONLY)
os.unlink("gone")
child = os.fork()
if child == 0:
    own = os.open(f"/proc/self/fd/{reader}", os.O_RDWR)
    while os.getppid() != 1:
        os.pwrite(own, os.pread(reader, 8, 0), 8)
        signal.sigtimedwait([], 0.002)
    os._exit(0)
while number := turn():
    text = b"%08d" % number
    os.pwrite(writer, text, 0)
    same("what was written, read through the other description", os.pread(reader, 8, 0), text)
    for _ in range(1000):
        if os.pread(writer, 8, 8) == text:
            break
        signal.sigtimedwait([], 0.002)
    same("what the child has copied", os.pread(reader, 8, 8), text)
    same("their inodes", os.fstat(writer).st_ino, os.fstat(reader).st_ino)
