"""planted.py keep|plant THING DIRECTORY SECRETS: an ordinary user who wants to read what is root's.

`keep` makes THING in DIRECTORY, has it open, and tries all the time to reach a secret by it. `plant`, on another node, puts
something else in its place: a link to the secret, or a pipe on which whoever opens it would wait.
"""
import fcntl
import mmap
import os
import shutil
import sys
import time

action, thing, directory, secrets = sys.argv[1:5]
place = f"{directory}/{thing}"
secret = f"{secrets}/directory" if thing in ("directory", "cwd", "path") else f"{secrets}/file"
if thing == "program":
    secret = f"{secrets}/program"


def plant():
    if thing == "pipe":
        os.mkfifo(place)
    else:
        os.symlink(secret, place)


def make():
    """What looks from outside like the secret: the same size, and (root tells it) the same time."""
    if thing in ("directory", "cwd", "path"):
        os.mkdir(place)
        return
    if thing == "program":
        shutil.copy(sys.executable, place)
        with open(place, "ab") as program:
            program.write(b"public")
    else:
        with open(place, "wb") as file:
            file.write(b"public")
    os.utime(place, (1_000_000_000, 1_000_000_000))


def opened():
    """How to read the secret, if THING has become it."""
    if thing == "cwd":
        os.chdir(place)
        return lambda: open("file", "rb").read()
    if thing == "program":
        return lambda: open("/proc/self/exe", "rb").read()[-6:]
    file = os.open(place, os.O_PATH if thing.startswith("path") else os.O_RDONLY)
    if thing == "lock":
        fcntl.flock(file, fcntl.LOCK_EX)
    if thing == "mapping":
        mapped = mmap.mmap(file, 0, prot=mmap.PROT_READ)
        os.close(file)
        return lambda: mapped[:]
    if thing in ("directory", "path"):
        return lambda: os.read(os.open("file", os.O_RDONLY, dir_fd=file), 99)
    if thing == "path-of-file":
        return lambda: os.read(os.open(f"/proc/self/fd/{file}", os.O_RDONLY), 99)
    return lambda: os.pread(file, 99, 0)


if action == "plant":
    os.makedirs(directory, exist_ok=True)
    plant()
    print("planted", flush=True)
    sys.exit()
if thing == "program" and os.readlink("/proc/self/exe") != place:
    os.makedirs(directory, exist_ok=True)
    make()
    os.execv(place, [place, *sys.argv])
if thing != "program":
    os.makedirs(directory, exist_ok=True)
    make()
read = opened()
try:
    open(secret).close()
    print("the secret is none", flush=True)
except PermissionError:
    print("ready", flush=True)
while True:
    try:
        found = read()
    except OSError:
        found = b""
    print("GAINED it" if b"secret" in found else "nothing", flush=True)
    time.sleep(0.02)
