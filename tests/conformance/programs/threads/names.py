# Threads: their number, their names and their numbers.
#
# expect: moves
import os, threading
from state import same, turn


def thread(n):
    with open(f"/proc/self/task/{threading.get_native_id()}/comm", "w") as name:
        name.write(f"worker-{n}")
    ready.wait()
    threading.Event().wait()


ready = threading.Barrier(5)
for n in range(4):
    threading.Thread(target=thread, args=[n], daemon=True).start()
ready.wait()
numbers = sorted(os.listdir("/proc/self/task"))
while turn():
    same("the numbers of the threads", sorted(os.listdir("/proc/self/task")), numbers)
    names = sorted(open(f"/proc/self/task/{t}/comm").read().strip() for t in numbers)
    same("their names", names[-4:], [f"worker-{n}" for n in range(4)])
