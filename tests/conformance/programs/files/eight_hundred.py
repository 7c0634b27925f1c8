# Eight hundred open files.
#
# expect: moves
import os, resource
from state import same, turn

resource.setrlimit(resource.RLIMIT_NOFILE, (1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.mkdir("many")
files = [os.open(f"many/{n}", os.O_RDWR | os.O_CREAT, 0o600) for n in range(800)]
for n, file in enumerate(files):
    os.write(file, b"%d" % n)
while turn():
    same("their contents", [os.pread(file, 9, 0) for file in files], [b"%d" % n for n in range(800)])
