# A socket between a virtual machine and its host (AF_VSOCK).
#
# expect: refused: socket
# needs: a kernel with AF_VSOCK
import socket
from state import absent, same, turn

try:
    s = socket.socket(socket.AF_VSOCK, socket.SOCK_STREAM)
except OSError as e:
    absent(f"AF_VSOCK: {e}")
while turn():
    same("its family", s.family, socket.AF_VSOCK)
