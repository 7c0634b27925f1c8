# A file that got its name by link(2) after its first name: what is written to it must be in the file of that name.
#
# expect: moves
import os
from state import same, turn

os.mkdir("tmp")
os.mkdir("new")
file = os.open("tmp/message", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
os.link("tmp/message", "new/message")
os.unlink("tmp/message")
while number := turn():
    os.write(file, b"x")
    same("the size of the file by its name", os.stat("new/message").st_size, number)
