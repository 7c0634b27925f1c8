# accept(2) that waits for a connection.
#
# expect: moves
import socket
from state import blocked, turn

listener = socket.create_server(("127.0.0.1", 0))
still = blocked(listener.accept)
while turn():
    still()
