# A pseudo-terminal whose two sides the program has itself.
#
# expect: moves
import os, termios, fcntl, struct
from state import same, turn

controller, terminal = os.openpty()
fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 33, 77, 0, 0))
while turn():
    os.write(controller, b"line\n")
    same("the line", os.read(terminal, 100), b"line\n")
    same("its echo", os.read(controller, 100), b"line\r\n")
    same("its size", struct.unpack("4H", fcntl.ioctl(terminal, termios.TIOCGWINSZ, bytes(8)))[:2], (33, 77))
