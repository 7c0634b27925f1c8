# A file that was replaced by another of the same name: the open one is the old one.
#
# expect: moves
import os
from state import same, turn

open("settings", "w").write("old")
file = os.open("settings", os.O_RDONLY)
open("new", "w").write("new")
os.rename("new", "settings")
while turn():
    same("the open file", os.pread(file, 10, 0), b"old")
    same("the file of that name", open("settings").read(), "new")
