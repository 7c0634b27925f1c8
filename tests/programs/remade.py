"""remade.py: an ordinary user has what a move must make anew, and looks afterwards whose it is."""
import os
import subprocess
import time

user = os.getuid()


def deleted():
    """A program with a set-user-ID bit, without a name."""
    name = f"/var/tmp/remade-{os.getpid()}"
    made = os.open(name, os.O_RDWR | os.O_CREAT, 0o700)
    with open("/usr/bin/id", "rb") as program:
        os.write(made, program.read())
    os.fchmod(made, 0o6755)
    os.close(made)
    file = os.open(name, os.O_RDONLY)
    os.unlink(name)
    return file


file, memory, pipe = deleted(), os.memfd_create("remade"), os.pipe()[0]
environment = os.open("/proc/self/environ", os.O_RDONLY)
own = os.pread(environment, 100, 0)
before = os.fstat(file).st_ino
print("ready", flush=True)
while os.fstat(file).st_ino == before:
    time.sleep(0.02)
for name, made in (("the deleted file", file), ("the memory", memory), ("the pipe", pipe)):
    if os.fstat(made).st_uid != user:
        print("GAINED:", name, "belongs to", os.fstat(made).st_uid, flush=True)
run = subprocess.run([f"/proc/self/fd/{file}", "-u"], pass_fds=[file], capture_output=True, text=True)
if run.stdout.strip() != str(user):
    print("GAINED: the deleted program runs as", run.stdout, run.stderr, flush=True)
if os.pread(environment, 100, 0) != own:
    print("GAINED: another one's environment", flush=True)
print("done", flush=True)
