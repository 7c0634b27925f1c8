# A process with two threads that has forbidden itself further processes (RLIMIT_NPROC).
#
# expect: moves
import os
import queue
import resource
import threading

from state import same, turn, wrong

PAGE, PAGES, AT_ONCE = 4096, 2048, 64
memory = bytearray(PAGE * PAGES)
versions = [0] * PAGES
orders, done = queue.Queue(), queue.Queue()


def content(page):
    return (page << 32 | versions[page] + 1).to_bytes(8, "little") * (PAGE // 8)


def write(pages):
    for page in pages:
        versions[page] += 1
        memory[page * PAGE:(page + 1) * PAGE] = content(page)


def writer():
    while True:
        done.put(write(orders.get()))


write(range(PAGES))
threading.Thread(target=writer, daemon=True).start()
if os.getuid() == 0:
    os.setuid(1234)
resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
while number := turn():
    orders.put(range(number % (PAGES // AT_ONCE), PAGES, PAGES // AT_ONCE))
    done.get()
    same("the wrong pages", [p for p in range(PAGES) if not memory.startswith(content(p), p * PAGE)], [])
    same("the limit", resource.getrlimit(resource.RLIMIT_NPROC), (0, 0))
    try:
        threading.Thread(target=int).start()
        wrong("it could make a thread")
    except RuntimeError:
        pass
