# A named pipe with bytes in it (fifo(7)).
#
# expect: moves
# with: shared files
import os
from state import same, turn

os.mkfifo("fifo")
fifo = os.open("fifo", os.O_RDWR)
os.write(fifo, b"first")
while turn():
    os.write(fifo, b"second")
    same("the oldest bytes", os.read(fifo, 5), b"first")
    same("the bytes after them", os.read(fifo, 100), b"second")
    os.write(fifo, b"first")
