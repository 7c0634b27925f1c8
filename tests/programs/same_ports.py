"""A client of port 8000 that chooses its own ports. It prints the value of each line of its input."""

import socket
import struct
import sys

lines: list[socket.socket] = []


def dial(port: int, address: str) -> None:
    line = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    line.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    line.settimeout(25)
    line.bind(("", port))
    line.connect((address, 8000))
    lines.append(line)


def echo() -> bool:
    """Whether each connection gets its own word back."""
    return all(line.send(bytes([number])) and line.recv(9) == bytes([number]) for number, line in enumerate(lines))


def repeat_syn() -> None:
    """Sends another SYN for the last connection, and waits for the listener's answer."""
    (own, port), (server, _) = lines[-1].getsockname(), lines[-1].getpeername()
    head = struct.pack("!HHIIBBH", port, 8000, 77, 0, 5 << 4, 2, 999)
    summed = socket.inet_aton(own) + socket.inet_aton(server) + struct.pack("!HH", socket.IPPROTO_TCP, 20) + head
    with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_TCP) as raw:
        raw.sendto(head + struct.pack("!HH", -int.from_bytes(summed, "big") % 0xFFFF, 0), (server, 0))
        while struct.unpack_from("!I", raw.recv(99), 28) != (78,):
            pass


for command in sys.stdin:
    print(eval(command), flush=True)
