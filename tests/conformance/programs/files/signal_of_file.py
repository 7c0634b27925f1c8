# Who gets which signal when a file is ready (F_SETOWN, F_SETSIG, O_ASYNC).
#
# expect: moves
import fcntl, os, signal
from state import same, turn

got = []
signal.signal(signal.SIGRTMIN + 2, lambda number, _: got.append(number))
read, write = os.pipe()
fcntl.fcntl(read, fcntl.F_SETOWN, os.getpid())
fcntl.fcntl(read, 10, signal.SIGRTMIN + 2)  # F_SETSIG
fcntl.fcntl(read, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
while turn():
    same("the owner", fcntl.fcntl(read, fcntl.F_GETOWN), os.getpid())
    same("the signal", fcntl.fcntl(read, 11), signal.SIGRTMIN + 2)
    got.clear()
    os.write(write, b"x")
    same("the signals that came", got, [signal.SIGRTMIN + 2])
    os.read(read, 1)
