# The process group of a program and its child, which gets the group's signals.
#
# expect: moves
# with: tree
import os, signal
from state import same, turn

got = []
signal.signal(signal.SIGUSR1, lambda *_: got.append(1))
if os.getpgrp() != os.getpid():
    os.setpgid(0, 0)
read, write = os.pipe()
if not os.fork():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    os.write(write, b"x")
    while True:
        # A handler of Python would not run if the signal came just before a pause(2).
        signal.sigwait({signal.SIGUSR1})
        os.write(write, b"x")
os.read(read, 1)
while turn():
    got.clear()
    same("the group", os.getpgrp(), os.getpid())
    os.killpg(0, signal.SIGUSR1)
    same("what the child got", os.read(read, 10), b"x")
    same("what the parent got", got, [1])
