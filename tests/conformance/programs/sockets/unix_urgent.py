# Urgent data of a unix connection, also of one that was not accepted yet.
#
# expect: moves
# needs: a kernel with CONFIG_AF_UNIX_OOB
import errno
import os
import socket

from state import absent, same, turn

listener = socket.socket(socket.AF_UNIX)
listener.bind(f"\0urgent-{os.getpid()}")
listener.listen()


def send(end):
    end.sendall(b"ab")
    try:
        end.send(b"!", socket.MSG_OOB)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            absent(f"urgent data of unix sockets: {error}")
        raise
    end.sendall(b"cd")


def receive(end):
    same("the data before the mark", end.recv(10), b"ab")
    same("the urgent byte", end.recv(1, socket.MSG_OOB), b"!")
    same("the data after the mark", end.recv(2, socket.MSG_WAITALL), b"cd")


near, far = socket.socketpair()
while True:
    with socket.socket(socket.AF_UNIX) as caller:
        caller.connect(listener.getsockname())
        send(near)
        send(caller)
        turn()
        receive(far)
        with listener.accept()[0] as accepted:
            receive(accepted)
