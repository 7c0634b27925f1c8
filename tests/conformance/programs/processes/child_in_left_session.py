# A grandchild in a session that its parent has left since the fork.
#
# expect: refused: which its parent has left
# with: tree
import os
import signal

from state import same, turn

done, tell = os.pipe()
if not (child := os.fork()):
    if os.fork():
        os.setsid()
    os.close(tell)
    while True:
        signal.pause()
os.close(tell)
os.read(done, 1)
while turn():
    same("the session of the child", os.getsid(child), child)
