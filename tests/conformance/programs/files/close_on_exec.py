# Which descriptors a program that is started inherits (close-on-exec).
#
# expect: moves
import os
from state import same, turn

kept = os.open("/dev/null", os.O_RDONLY)
os.set_inheritable(kept, True)
closed = os.open("/dev/zero", os.O_RDONLY)
while turn():
    same("close-on-exec of the descriptors", [os.get_inheritable(f) for f in (0, 1, 2, kept, closed)], [True] * 4 + [False])
    read, write = os.pipe()
    if not os.fork():
        os.dup2(write, 1)
        os.execv("/bin/ls", ["ls", "/proc/self/fd"])
    os.close(write)
    said = b""
    while part := os.read(read, 1000):
        said += part
    os.close(read)
    os.wait()
    # One more: the directory that ls reads.
    same("what a new program has open", len(said.split()), 5)
    same("the inherited one", str(kept).encode() in said.split(), True)
