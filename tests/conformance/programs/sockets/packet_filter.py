# A socket with a packet filter of its own (SO_ATTACH_FILTER).
#
# expect: moves
import ctypes, socket, struct
from state import turn, wrong

s, sender = socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM)
s.bind(("127.0.0.1", 0))
s.setblocking(False)
drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
s.setsockopt(socket.SOL_SOCKET, 26, struct.pack("HxxxxxxQ", 1, ctypes.addressof(drop_all)))
while turn():
    sender.sendto(b"x", s.getsockname())
    try:
        wrong(f"a datagram passes the filter: {s.recv(10)}")
    except BlockingIOError:
        pass
