# A child in a session of its own.
#
# expect: moves
# with: tree
import os, signal
from state import same, turn

if not (child := os.fork()):
    os.setsid()
    while True:
        signal.pause()
while os.getsid(child) != child:
    pass
while turn():
    same("the session of the child", os.getsid(child), child)
    same("its group", os.getpgid(child), child)
