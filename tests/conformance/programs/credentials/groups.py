# Supplementary groups.
#
# expect: moves
# as: root
import os
from state import same, turn

os.setgroups([5, 70000, 9])
while turn():
    same("the groups", sorted(os.getgroups()), [5, 9, 70000])
