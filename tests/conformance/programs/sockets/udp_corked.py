# A UDP datagram that is written in parts (MSG_MORE).
#
# expect: refused: a part of a datagram waits in it
import fcntl
import socket
import struct
import termios
from state import same, turn

sender, receiver = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
receiver.bind(("127.0.0.1", 0))
sender.connect(receiver.getsockname())


def unsent():
    """How much memory the unsent part takes, see udp(7)."""
    return struct.unpack("i", fcntl.ioctl(sender, termios.TIOCOUTQ, bytes(4)))[0]


sender.send(b"first", socket.MSG_MORE)
waits = unsent()
while turn():
    # The part waits all the time: an examination of the running program looks several times, and must find it each time.
    same("the unsent part", (unsent(), waits > 0), (waits, True))
