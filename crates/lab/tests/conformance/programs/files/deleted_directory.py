# A working directory that was deleted.
#
# expect: refused: deleted
# with: shared files
import os
from state import turn, wrong

os.mkdir("gone")
os.chdir("gone")
os.rmdir("../gone")
while turn():
    try:
        wrong(f"there is a working directory: {os.getcwd()}")
    except FileNotFoundError:
        pass
