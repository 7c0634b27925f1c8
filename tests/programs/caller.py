"""caller.py PORT: serves TCP and UDP at a port, and calls others of its kind. Each line of input gets one line.

try HOST PORT          one call; prints the address that the server has seen, or the error
keep KIND HOST PORT    calls from now on, by the function with the name KIND
check                  waits until all those have advanced; prints "ok", or what has failed
"""

import errno
import socket
import sys
import threading
import time

rounds, faults = {}, []


def begin(target, *arguments):
    threading.Thread(target=target, args=arguments, daemon=True).start()


def answer(connection, peer):
    with connection, connection.makefile("rb") as lines:
        for line in lines:
            if line == b"last\n":
                # The kernel has much of this still to send after the close.
                connection.sendall(bytes(200_000))
                return
            connection.sendall(peer.encode() + b" " + line)


def serve(listener):
    while True:
        connection, (peer, _) = listener.accept()
        begin(answer, connection, peer)


def reflect(datagrams):
    while True:
        datagrams.sendto(*datagrams.recvfrom(9000))


def stream(address):
    with socket.create_connection((address[0].encode(), address[1])) as connection, connection.makefile("rb") as lines:
        for number in range(1 << 60):
            connection.sendall(b"%d\n" % number)
            assert int(lines.readline().split()[1]) == number
            yield


def downloads(address):
    while True:
        with socket.socket() as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 20_000)
            connection.connect(address)
            connection.sendall(b"last\n")
            length = 0
            while part := connection.recv(20_000):
                length += len(part)
                time.sleep(0.02)
            assert length == 200_000, length
        yield


def datagrams(address):
    with socket.socket(type=socket.SOCK_DGRAM) as own:
        own.settimeout(1)
        for number in range(1 << 60):
            # Every second one has fragments.
            message = b"%9d" % number * (1 + number % 2 * 400)
            for _ in range(60):
                own.sendto(message, address)
                try:
                    while own.recvfrom(9000) != (message, address):
                        pass
                    break
                except TimeoutError:
                    pass
            else:
                raise TimeoutError
            yield


def keep(name, kind, host, port):
    try:
        for _ in globals()[kind]((socket.gethostbyname(host.encode()), int(port))):
            rounds[name] += 1
            time.sleep(0.02)
    except (OSError, AssertionError, IndexError) as error:
        faults.append(f"{name}: {error!r}")


def call(host, port):
    try:
        with socket.create_connection((host.encode(), int(port)), 3) as connection:
            connection.sendall(b"\n")
            return connection.recv(99).decode().strip()
    except OSError as error:
        return errno.errorcode.get(error.errno, type(error).__name__)


def check():
    goals, deadline = {name: count + 2 for name, count in rounds.items()}, time.monotonic() + 50
    while (late := [name for name in goals if rounds[name] < goals[name]]) and not faults and time.monotonic() < deadline:
        time.sleep(0.02)
    return "; ".join(faults or late) or "ok"


reflector = socket.socket(type=socket.SOCK_DGRAM)
reflector.bind(("", int(sys.argv[1])))
begin(reflect, reflector)
begin(serve, socket.create_server(("", int(sys.argv[1]))))
for command in sys.stdin:
    verb, *words = command.split()
    if verb == "keep":
        rounds[" ".join(words)] = 0
        begin(keep, " ".join(words), *words)
    print(call(*words) if verb == "try" else check(), flush=True)
