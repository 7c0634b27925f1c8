# A pipe that was opened again for reading and writing, as by `exec 3<> <(:)` in bash.
#
# expect: moves
import os

from state import same, turn

ends = os.pipe()
pipe = os.open(f"/proc/self/fd/{ends[0]}", os.O_RDWR)
for end in ends:
    os.close(end)
os.write(pipe, b"first")
while turn():
    same("its bytes", os.read(pipe, 100), b"first")
    os.write(pipe, b"first")
