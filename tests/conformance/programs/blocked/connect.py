# connect(2) to a unix socket whose queue is full.
#
# expect: moves
import socket
from state import blocked, turn

listener = socket.socket(socket.AF_UNIX)
listener.bind("socket")
listener.listen(0)
first = socket.socket(socket.AF_UNIX)
first.connect("socket")
second = socket.socket(socket.AF_UNIX)
still = blocked(lambda: second.connect("socket"))
while turn():
    still()
