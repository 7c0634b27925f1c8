# A directory that is watched by signals (F_NOTIFY): a nest's programs are refused it (EINVAL), and use inotify(7) instead.
#
# expect: forbidden in a nest
import errno, fcntl, os
from state import same, turn, wrong

os.mkdir("watched")
directory = os.open("watched", os.O_RDONLY)
while turn():
    try:
        fcntl.fcntl(directory, fcntl.F_NOTIFY, fcntl.DN_CREATE | fcntl.DN_MULTISHOT)
        wrong("it can be watched")
    except OSError as e:
        same("the error", e.errno, errno.EINVAL)
