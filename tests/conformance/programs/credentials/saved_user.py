# A saved user that is neither the real nor the effective one, and no rights to become it again.
#
# expect: moves
# as: root
import os
from state import same, turn

os.setresuid(21, 22, 23)
while turn():
    same("the users", os.getresuid(), (21, 22, 23))
