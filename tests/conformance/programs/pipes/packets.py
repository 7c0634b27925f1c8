# A pipe that keeps packets apart (O_DIRECT).
#
# expect: moves
import os
from state import same, turn

read, write = os.pipe2(os.O_DIRECT)
os.write(write, b"one")
while turn():
    os.write(write, b"three")
    same("the first packet", os.read(read, 100), b"one")
    same("the second packet", os.read(read, 100), b"three")
    os.write(write, b"one")
