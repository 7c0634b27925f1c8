# Bytes of a file that are in a pipe without having been copied (splice(2), sendfile(2)).
#
# expect: moves
import os
from state import same, turn

open("text", "wb").write(bytes(range(200)))
file = os.open("text", os.O_RDONLY)
read, write = os.pipe()
os.splice(file, write, 200, offset_src=0)
while turn():
    os.splice(file, write, 200, offset_src=0)
    same("what comes", os.read(read, 200), bytes(range(200)))
