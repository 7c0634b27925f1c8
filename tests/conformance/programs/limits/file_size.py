# A limit on the size of files (RLIMIT_FSIZE), which a write meets.
#
# expect: moves
import resource, signal
from state import turn, wrong

signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))
file = open("small", "wb", buffering=0)
file.write(b"x" * 1000)
while turn():
    try:
        wrong(f"a write beyond the limit returns {file.write(b'x')}")
    except OSError:
        pass
