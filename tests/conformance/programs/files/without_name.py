# A file that never had a name (O_TMPFILE), and is given one later.
#
# expect: moves
import os
from state import same, turn

file = os.open(".", os.O_RDWR | os.O_TMPFILE, 0o600)
os.write(file, b"text")
while number := turn():
    same("its contents", os.pread(file, 10, 0), b"text")
    same("its links", os.fstat(file).st_nlink, 0)
