# Unix connections that nobody has accepted: open, half closed and closed, with their bytes, descriptors and names.
#
# expect: moves
import os
import socket
import struct

from state import same, turn

LONG = bytes(range(251)) * 400
ABSTRACT = b"\0unaccepted-" + os.urandom(8).hex().encode()
ME = (os.getpid(), os.getuid(), os.getgid())
sent_file = os.open("sent", os.O_RDWR | os.O_CREAT)


def peer(connection):
    return struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))


def call(listener):
    caller = socket.socket(socket.AF_UNIX, listener.type)
    caller.connect(listener.getsockname())
    return caller


def call_four_times(listener):
    talking, silent, ending, closed = (call(listener) for _ in range(4))
    talking.sendall(LONG)
    socket.send_fds(talking, [b"file"], [sent_file])
    ending.send(b"last words")
    ending.shutdown(socket.SHUT_WR)
    closed.send(b"gone")
    closed.close()
    return talking, silent, ending


def answer(listener, callers):
    talking, _silent, ending, closed = accepted = [listener.accept()[0] for _ in range(4)]
    same("who has called", [peer(end) for end in accepted], [ME] * 4)
    same("the long message", talking.recv(len(LONG), socket.MSG_WAITALL) == LONG, True)
    words, (file,), _, _ = socket.recv_fds(talking, 10, 1)
    os.lseek(file, 1, os.SEEK_CUR)
    same("the file", (words, os.lseek(file, 0, os.SEEK_CUR)), (b"file", os.lseek(sent_file, 0, os.SEEK_CUR)))
    os.close(file)
    same("the half closed call", (ending.recv(99), ending.recv(99)), (b"last words", b""))
    same("the closed call", (closed.recv(99), closed.recv(99)), (b"gone", b""))
    for number, (caller, end) in enumerate(zip(callers, accepted, strict=False)):
        end.send(b"%d" % number)
        same("the answer", (caller.recv(9), peer(caller)), (b"%d" % number, ME))
        same("whom it has called", caller.getpeername(), listener.getsockname())
        caller.close()
    for end in accepted:
        end.close()


listeners = []
for kind, name in [(socket.SOCK_STREAM, "door"), (socket.SOCK_SEQPACKET, "packets"), (socket.SOCK_STREAM, ABSTRACT)]:
    listeners.append(socket.socket(socket.AF_UNIX, kind))
    listeners[-1].bind(name)
    listeners[-1].listen(20)
# Each queue always has at least one round of calls.
rounds = [call_four_times(listener) for listener in listeners]
while turn():
    for index, listener in enumerate(listeners):
        later = call_four_times(listener)
        answer(listener, rounds[index])
        rounds[index] = later
