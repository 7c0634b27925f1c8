# A listening TCP socket with a caller of the same machine that was not accepted yet.
#
# expect: moves
import select, socket
from state import same, turn

listener = socket.create_server(("127.0.0.1", 0))
waiting = socket.create_connection(listener.getsockname())
while turn():
    same("somebody waits", select.select([listener], [], [], 0)[0], [listener])
    same("whom he called", waiting.getpeername(), listener.getsockname())
