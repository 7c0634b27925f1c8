# A child in a process group whose leader has ended.
#
# expect: moves
import os
import time
from state import same, turn

leader = os.fork()
if not leader:
    time.sleep(1000)
os.setpgid(leader, 0)
member = os.fork()
if not member:
    time.sleep(100000)
os.setpgid(member, leader)
os.kill(leader, 9)
os.waitpid(leader, 0)
while turn():
    same("the member's group", os.getpgid(member), leader)
    try:
        os.kill(leader, 0)
        same("the leader", "there", "gone")
    except ProcessLookupError:
        pass
