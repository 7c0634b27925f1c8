# A root directory of its own (chroot(2)).
#
# expect: moves
# as: root
import os
from state import same, turn

os.makedirs("jail/inner")
os.chroot("jail")
os.chdir("/inner")
while turn():
    same("what the root directory holds", os.listdir("/"), ["inner"])
    same("the working directory", os.getcwd(), "/inner")
