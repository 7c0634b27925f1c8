"""One end of a link without Ethernet headers, as WireGuard makes: a tun device whose packets travel in UDP.

bare_link.py DEVICE OWN-ADDRESS PEER-ADDRESS    prints "ready" when the device exists
"""

import fcntl
import os
import select
import socket
import struct
import sys

TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
PORT = 5182


def main() -> None:
    name, own, peer = sys.argv[1:]
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_WITHOUT_HEADER))
    wire = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    wire.bind((own, PORT))
    print("ready", flush=True)
    while True:
        ready = select.select([device, wire], [], [])[0]
        if device in ready:
            wire.sendto(os.read(device, 65536), (peer, PORT))
        if wire in ready:
            packet = wire.recv(65536)
            try:
                os.write(device, packet)
            except OSError:
                continue  # The device is not up yet.


main()
