# A deleted named pipe, in which a shell script keeps the tokens of its jobs.
#
# expect: moves
import os

from state import same, turn

os.mkfifo("fifo")
fifo = os.open("fifo", os.O_RDWR)
os.unlink("fifo")
os.write(fifo, b"+++")
while turn():
    same("the tokens", os.read(fifo, 100), b"+++")
    same("whether it has a name", os.path.exists("fifo"), False)
    os.write(fifo, b"+++")
