# A lease on a file (F_SETLEASE).
#
# expect: moves
import fcntl, os
from state import same, turn

open("leased", "w").close()
file = os.open("leased", os.O_RDONLY)
fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
while turn():
    same("the lease", fcntl.fcntl(file, fcntl.F_GETLEASE), fcntl.F_RDLCK)
