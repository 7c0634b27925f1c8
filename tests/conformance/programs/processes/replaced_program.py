# A program that replaces itself by another (execve(2)) every few seconds.
#
# expect: moves
import os, sys
from state import same, turn

number = os.environ.setdefault("NUMBER", str(os.getpid()))
while turn() < 120:
    same("the number of the process", str(os.getpid()), number)
os.execv(sys.executable, [sys.executable, *sys.argv])
