# Memberships in multicast groups, also for one source only, and the device for sending.
#
# expect: moves
import socket

from state import same, turn

IP_ADD_SOURCE_MEMBERSHIP = 39
local = socket.inet_aton("127.0.0.1")
s, sender, stranger = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(3))
s.bind(("", 0))
s.settimeout(20)
s.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton("239.1.2.3") + local)
s.setsockopt(socket.IPPROTO_IP, IP_ADD_SOURCE_MEMBERSHIP, socket.inet_aton("239.1.2.4") + local + local)
stranger.bind(("127.0.0.2", 0))
for each in sender, stranger:
    each.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, local)
by_index = socket.socket(type=socket.SOCK_DGRAM)
by_index.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, bytes(8) + (1).to_bytes(4, "little"))
six = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
group = socket.inet_pton(socket.AF_INET6, "ff05::77") + (1).to_bytes(4, "little")
six.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group)
six.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, 1)
port = s.getsockname()[1]
while turn():
    stranger.sendto(b"unwanted", ("239.1.2.4", port))
    for address in "239.1.2.3", "239.1.2.4":
        sender.sendto(b"all", (address, port))
        same("what comes", s.recv(10), b"all")
    by_index.sendto(b"index", ("239.1.2.3", port))
    same("what comes by the device of an index", s.recv(10), b"index")
    six.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_LEAVE_GROUP, group)
    six.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group)
    same("the device", six.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF), 1)
