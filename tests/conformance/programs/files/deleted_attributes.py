# A deleted file keeps its owner, mode, times and extended attributes.
#
# expect: moves
import os
from state import same, turn

file = os.open("gone", os.O_RDWR | os.O_CREAT, 0o600)
os.write(file, b"text")
os.fchmod(file, 0o2751)
os.setxattr(file, "user.colour", b"green")
os.utime(file, (1_000_000_000, 1_100_000_000))
os.unlink("gone")


def attributes():
    at = os.fstat(file)
    return oct(at.st_mode), at.st_uid, at.st_gid, at.st_mtime, os.getxattr(file, "user.colour")


before = attributes()
while turn():
    same("mode, owner, group, time, attribute", attributes(), before)
