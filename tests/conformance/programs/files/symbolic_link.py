# A descriptor of a symbolic link itself (O_PATH | O_NOFOLLOW).
#
# expect: moves
import os
from state import same, turn

os.symlink("nowhere", "link")
link = os.open("link", os.O_PATH | os.O_NOFOLLOW)
while turn():
    same("where it points", os.readlink("", dir_fd=link), "nowhere")
