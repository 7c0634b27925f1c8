# A pipe to a child that stays where it was.
#
# expect: moves
# with: nobody
import os, signal
from state import same, turn

read, write = os.pipe()
back, answer = os.pipe()
if not os.fork():
    while byte := os.read(read, 1):
        os.write(answer, byte)
    os._exit(0)
while turn():
    os.write(write, b"x")
    same("what the child answers", os.read(back, 1), b"x")
