# The working directory and a descriptor of a directory, used for names in it.
#
# expect: moves
import os
from state import same, turn

os.makedirs("a/b", exist_ok=True)
here = os.getcwd()
directory = os.open("a", os.O_RDONLY | os.O_DIRECTORY)
os.chdir("a/b")
while turn():
    same("the working directory", os.getcwd(), here + "/a/b")
    same("what is in the directory", os.listdir(directory), ["b"])
    same("a name below the descriptor", os.stat("b", dir_fd=directory).st_ino, os.stat(".").st_ino)
