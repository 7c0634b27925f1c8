# A file in /dev/shm that a parent and its child have mapped, and open by its name (shm_open(3)).
#
# expect: moves
# with: tree
import mmap
import os

from state import same, turn

path = f"/dev/shm/note-{os.getpid()}"
with open(path, "w+b") as file:
    file.truncate(1 << 20)
    memory = mmap.mmap(file.fileno(), 1 << 20)
if os.fork() == 0:
    while os.getppid() > 1:
        count = int.from_bytes(memory[:8], "little")
        memory[1 << 19 : 1 << 19 | 8] = count.to_bytes(8, "little")
    os._exit(0)
count = 0
while turn():
    count += 1
    memory[:8] = count.to_bytes(8, "little")
    with open(path, "r+b") as file:
        same("the file's content by its name", int.from_bytes(file.read(8), "little"), count)
    while int.from_bytes(memory[1 << 19 : 1 << 19 | 8], "little") != count:
        pass
os.unlink(path)
