# A program in a memfd, which is executed again and again.
#
# expect: moves
import os
from state import same, turn

file = os.memfd_create("program", os.MFD_CLOEXEC)
os.write(file, open("/bin/true", "rb").read())
program = os.open(f"/proc/self/fd/{file}", os.O_RDONLY | os.O_CLOEXEC)
os.close(file)
while turn():
    if not (child := os.fork()):
        try:
            os.execve(program, ["true"], {})
        finally:
            os._exit(9)
    same("its exit status", os.waitpid(child, 0)[1], 0)
