# A socket for the kernel's cryptography (AF_ALG).
#
# expect: refused: socket
# needs: a kernel with AF_ALG
import hashlib, socket
from state import absent, same, turn

try:
    s = socket.socket(socket.AF_ALG, socket.SOCK_SEQPACKET)
    s.bind(("hash", "sha256"))
except OSError as e:
    absent(f"AF_ALG: {e}")
work, _ = s.accept()
while turn():
    work.sendall(b"text")
    same("the hash", work.recv(100), hashlib.sha256(b"text").digest())
