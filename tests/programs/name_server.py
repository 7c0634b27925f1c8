"""name_server.py ADDRESS ANSWER: answers each question for an IPv4 address with ANSWER, by UDP and TCP at port 53.

On a loopback address it serves only the machine itself, as systemd-resolved does.
"""

import socket
import socketserver
import struct
import sys
import threading

ADDRESS, ANSWER = sys.argv[1:]
TYPE_A = b"\0\1"


def answer(question):
    end = question.index(b"\0", 12) + 5
    is_for_address = question[end - 4 : end - 2] == TYPE_A
    header = question[:2] + struct.pack("!5H", 0x8180, 1, is_for_address, 0, 0)
    record = struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(ANSWER)
    return header + question[12:end] + record * is_for_address


class Datagrams(socketserver.DatagramRequestHandler):
    def handle(self):
        self.wfile.write(answer(self.rfile.read()))


class Stream(socketserver.StreamRequestHandler):
    def handle(self):
        while length := self.rfile.read(2):
            reply = answer(self.rfile.read(int.from_bytes(length, "big")))
            self.wfile.write(len(reply).to_bytes(2, "big") + reply)


for kind, handler in ((socketserver.UDPServer, Datagrams), (socketserver.TCPServer, Stream)):
    server = kind((ADDRESS, 53), handler)
    server.verify_request = lambda _, client: client[0].startswith("127.") == ADDRESS.startswith("127.")
    threading.Thread(target=server.serve_forever).start()
print("ready", flush=True)
