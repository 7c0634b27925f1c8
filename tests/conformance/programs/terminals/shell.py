# A shell in a pseudo-terminal of the program, as terminal multiplexers have it.
#
# expect: moves
# with: tree
import os, pty
from state import same, turn

shell, controller = pty.fork()
if not shell:
    os.execve("/bin/sh", ["sh"], {"PS1": "", "PATH": "/usr/bin:/bin"})
os.write(controller, b"stty -echo; echo ready\n")
said = b""
while b"\nready" not in said and not said.startswith(b"ready"):
    said += os.read(controller, 1000)
while number := turn():
    os.write(controller, b"echo $((%d + 1))\n" % number)
    said = b""
    while not said.endswith(b"\n"):
        said += os.read(controller, 1000)
    same("the answer", said.strip(), b"%d" % (number + 1))
