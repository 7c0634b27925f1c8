# The flags of open files: access mode, O_SYNC, O_DSYNC, O_NOATIME, O_NONBLOCK, O_DIRECT.
#
# expect: moves
import fcntl, os
from state import same, turn

names = "RDONLY WRONLY RDWR SYNC DSYNC NOATIME NONBLOCK APPEND DIRECT"
open("file", "w").write("text")
files = {name: os.open("file", getattr(os, "O_" + name)) for name in names.split()}
flags = {name: fcntl.fcntl(file, fcntl.F_GETFL) for name, file in files.items()}
while turn():
    for name, file in files.items():
        same(f"the flags of O_{name}", oct(fcntl.fcntl(file, fcntl.F_GETFL)), oct(flags[name]))
