# A directory that was deleted with its parent, open and as the working directory.
#
# expect: moves
# with: shared files
import os
from state import same, turn, wrong

top = os.getcwd()
os.makedirs("gone/too")
os.chdir("gone/too")
directory = os.open(".", os.O_RDONLY)
os.rmdir("../too")
os.rmdir(f"{top}/gone")
while turn():
    same("its entries and links", (os.listdir(directory), os.fstat(directory).st_nlink), ([], 0))
    same("the inode of the working directory", os.stat(".").st_ino, os.fstat(directory).st_ino)
    same("the way up", os.path.samefile("../..", top), True)
    try:
        wrong(f"there is a working directory: {os.getcwd()}")
    except FileNotFoundError:
        pass
