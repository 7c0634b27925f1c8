# User and group numbers: real, effective and saved.
#
# expect: moves
import os
from state import same, turn

if os.getuid() == 0:
    os.setresgid(11, 12, 12)
    os.setresuid(21, 22, 22)
before = os.getresuid(), os.getresgid()
while turn():
    same("users and groups", (os.getresuid(), os.getresgid()), before)
