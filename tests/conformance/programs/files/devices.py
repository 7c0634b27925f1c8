# Open devices: null, zero, full, random, urandom.
#
# expect: moves
import errno, os
from state import same, turn, wrong

null, zero, full, random = (os.open("/dev/" + d, os.O_RDWR) for d in ("null", "zero", "full", "urandom"))
while turn():
    same("null reads", os.read(null, 10), b"")
    same("zero reads", os.read(zero, 10), bytes(10))
    same("urandom reads", len(os.read(random, 10)), 10)
    try:
        os.write(full, b"x")
        wrong("full takes a byte")
    except OSError as e:
        same("the error of full", e.errno, errno.ENOSPC)
