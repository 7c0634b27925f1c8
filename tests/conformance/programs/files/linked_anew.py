# A file that got its name by link(2) and unlink(2) of another, as databases and mail servers do it.
#
# expect: moves
import os
from state import same, turn

file = os.open("temporary", os.O_RDWR | os.O_CREAT, 0o600)
os.link("temporary", "final")
os.unlink("temporary")
number = 0
while turn():
    number += 1
    os.pwrite(file, b"%09d" % number, 0)
    same("what is read by its name", open("final", "rb").read(), b"%09d" % number)
