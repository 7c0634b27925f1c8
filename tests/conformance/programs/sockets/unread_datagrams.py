# Unread datagrams in unix sockets with names, from a child and from sockets that are closed.
#
# expect: moves
# with: tree
import os
import signal
import socket

from state import same, turn


def new(name=None):
    made = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    if name is not None:
        made.bind(name)
    return made


receivers = [new("log"), new("")]
senders = [new(), new("sender"), new(""), new("")]
if not os.fork():
    signal.pause()


def send(sender):
    for receiver in receivers:
        sender.sendto(b"from %r" % (sender.getsockname(),), receiver.getsockname())
    return b"from %r" % (sender.getsockname(),), sender.getsockname() or None


def send_all():
    with new("") as closed:
        return [send(sender) for sender in senders + [closed]]


sent = send_all()
while turn():
    for receiver in receivers:
        same("the datagrams", [receiver.recvfrom(99, socket.MSG_DONTWAIT) for _ in sent], sent)
    sent = send_all()
