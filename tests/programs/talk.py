"""talk.py listen ADDRESS PORT WORD: greets with the word, then says again what it hears.
talk.py dial ADDRESS PORT: prints the greeting, then a number for each ten that came back; `then`, when it is given a line."""

import select
import socket
import sys
import threading
import time


def answer(connection, word):
    connection.sendall(word.encode().ljust(8))
    while data := connection.recv(4096):
        connection.sendall(data)


def receive(connection):
    data = b""
    while len(data) < 8:
        data += connection.recv(8 - len(data)) or sys.exit("the connection was closed")
    return data.strip()


role, address, port = sys.argv[1:4]
if role == "listen":
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    server = socket.create_server((address, int(port)), family=family, dualstack_ipv6=address == "::")
    print("ready", flush=True)
    while True:
        threading.Thread(target=answer, args=(server.accept()[0], sys.argv[4]), daemon=True).start()
connection = socket.create_connection((address, int(port)), 10)
connection.settimeout(30)
print(receive(connection).decode(), flush=True)
number = 0
while True:
    connection.sendall(b"%8d" % number)
    assert int(receive(connection)) == number
    number += 1
    if number % 10 == 0:
        print(number, flush=True)
        if select.select([sys.stdin], [], [], 0)[0] and sys.stdin.readline():
            print("then", flush=True)
    time.sleep(0.005)
