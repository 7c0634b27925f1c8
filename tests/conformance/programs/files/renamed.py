# A file that was renamed, with its directory, since it was opened.
#
# expect: moves
import os
from state import same, turn

os.makedirs("old")
file = os.open("old/name", os.O_RDWR | os.O_CREAT, 0o600)
os.rename("old/name", "old/other")
os.rename("old", "new")
number = 0
while turn():
    number += 1
    os.pwrite(file, b"%09d" % number, 0)
    same("what is read by its new name", open("new/other", "rb").read(), b"%09d" % number)
