# Options of a UDP socket: broadcast, buffers, time limits, multicast.
#
# expect: moves
import socket, struct
from state import same, turn

s = socket.socket(type=socket.SOCK_DGRAM)  # 29: SO_TIMESTAMP
options = {
    (socket.SOL_SOCKET, socket.SO_BROADCAST): 1, (socket.IPPROTO_IP, socket.IP_MULTICAST_TTL): 5,
    (socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP): 0, (socket.SOL_SOCKET, socket.SO_REUSEADDR): 1,
    (socket.SOL_SOCKET, 29): 1,
}
for (level, option), value in options.items():
    s.setsockopt(level, option, value)
s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 20000)
s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("2q", 33, 0))
while turn():
    same("the options", {key: s.getsockopt(*key) for key in options}, options)
    same("the receive buffer", s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF), 40000)
    same("the time limit", struct.unpack("2q", s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16)), (33, 0))
