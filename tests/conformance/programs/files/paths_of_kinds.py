# Descriptors that are paths only (O_PATH): of a directory, a file, a symbolic link and a named pipe.
#
# expect: moves
import os
import stat
from state import same, turn

O_PATH = os.O_PATH
os.mkdir("directory")
with open("directory/file", "w") as file:
    file.write("text")
os.symlink("file", "directory/link")
os.mkfifo("directory/pipe")
directory = os.open("directory", O_PATH)
paths = {name: os.open(f"directory/{name}", O_PATH | os.O_NOFOLLOW) for name in ("file", "link", "pipe")}
again = os.dup(paths["file"])
kinds = {"file": stat.S_ISREG, "link": stat.S_ISLNK, "pipe": stat.S_ISFIFO}
while turn():
    same("a file by the directory", os.stat("file", dir_fd=directory).st_size, 4)
    for name, path in paths.items():
        same(f"the kind of {name}", kinds[name](os.fstat(path).st_mode), True)
        same(f"the inode of {name}", os.fstat(path).st_ino, os.lstat(f"directory/{name}").st_ino)
    same("where the link leads", os.readlink("", dir_fd=paths["link"]), "file")
    same("the other number", os.fstat(again).st_ino, os.fstat(paths["file"]).st_ino)
