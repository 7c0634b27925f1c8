# A file that was deleted while it was open.
#
# expect: moves
import os
from state import same, turn

file = os.open("gone", os.O_RDWR | os.O_CREAT, 0o640)
os.write(file, b"still here")
os.unlink("gone")
while turn():
    same("its contents", os.pread(file, 100, 0), b"still here")
    same("its links", os.fstat(file).st_nlink, 0)
    same("its mode", os.fstat(file).st_mode & 0o7777, 0o640)
