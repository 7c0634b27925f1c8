# A descriptor opened with O_PATH: it names a file and cannot read it.
#
# expect: moves
import os
from state import same, turn, wrong

open("named", "w").write("text")
path = os.open("named", os.O_PATH)
while turn():
    same("the file it names", os.fstat(path).st_ino, os.stat("named").st_ino)
    try:
        os.read(path, 1)
        wrong("it can be read")
    except OSError:
        pass
    same("the file opened through it", open(f"/proc/self/fd/{path}").read(), "text")
