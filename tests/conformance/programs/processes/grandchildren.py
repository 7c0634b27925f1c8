# A family of sixteen in three generations, which all answer.
#
# expect: moves
# with: tree
import os, signal
from state import same, turn

read, write = os.pipe()


def member(children):
    numbers = []
    for _ in range(children):
        if not (number := os.fork()):
            member(children - 1)
        numbers.append(number)

    if children < 3:
        os.write(write, b"x")
        while True:
            # A handler of Python would not run if the signal came just before a pause(2).
            signal.sigwait({signal.SIGUSR1})
            os.write(write, b"x")
            for number in numbers:
                os.kill(number, signal.SIGUSR1)
    return numbers


signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
children = member(3)
heard = 0
while heard < 15:
    heard += len(os.read(read, 15))
while turn():
    for child in children:
        os.kill(child, signal.SIGUSR1)
    heard = 0
    while heard < 15:
        heard += len(os.read(read, 15))
    same("how many answer", heard, 15)
