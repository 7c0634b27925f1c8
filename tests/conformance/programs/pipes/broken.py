# A pipe that nobody can read any more: a write fails, and a signal comes.
#
# expect: moves
import os, signal
from state import same, turn, wrong

signals = []
signal.signal(signal.SIGPIPE, lambda *_: signals.append(1))
read, write = os.pipe()
os.close(read)
while turn():
    signals.clear()
    try:
        os.write(write, b"x")
        wrong("the write succeeds")
    except BrokenPipeError:
        pass
    same("the signals that came", signals, [1])
