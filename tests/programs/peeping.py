"""peeping.py VICTIM STOP: reads with what arguments the threads of another process make system calls, until there is a file STOP.
Then makes children by clone(2) with whatever it saw in the sixth argument, and says which numbers they got."""
import ctypes, os, sys

CLONE, SIGCHLD = 56, 17
NOTIFIED = {56, 62, 129, 200, 234, 297, 434, 435}
victim, stop = sys.argv[1:]
seen = set()


def look():
    for tid in os.listdir(f"/proc/{victim}/task"):
        with open(f"/proc/{victim}/task/{tid}/syscall") as file:
            words = file.read().split()
        if len(words) > 7 and int(words[0]) in NOTIFIED and int(words[6], 16):
            seen.add(int(words[6], 16))


print("looking", flush=True)
while not os.path.exists(stop):
    try:
        look()
    except OSError:
        pass
libc, word = ctypes.CDLL(None), ctypes.c_ulong
pids = []
for mark in seen | {mark ^ 1 for mark in seen} | {0}:
    for _ in range(4):
        pid = libc.syscall(word(CLONE), word(SIGCHLD), word(0), word(0), word(0), word(0), word(mark))
        if not pid:
            os._exit(0)
        os.waitpid(pid, 0)
        pids.append(pid)
print("seen", len(seen), "made", *pids, flush=True)
