# A file without a name (O_TMPFILE), which gets one at last.
#
# expect: moves
import ctypes
import os
from state import same, turn

AT_FDCWD, AT_SYMLINK_FOLLOW = -100, 0x400
linkat = ctypes.CDLL(None, use_errno=True).linkat
file = os.open(".", os.O_RDWR | os.O_TMPFILE, 0o600)
while number := turn():
    os.pwrite(file, b"%08d" % number, 0)
    name = f"named-{number}"
    linked = linkat(AT_FDCWD, b"/proc/self/fd/%d" % file, AT_FDCWD, name.encode(), AT_SYMLINK_FOLLOW)
    same("the answer to linkat", linked, 0)
    with open(name, "rb") as named:
        same("what is in the file by its name", named.read(), b"%08d" % number)
    os.unlink(name)
    os.close(file)
    file = os.open(".", os.O_RDWR | os.O_TMPFILE, 0o600)
