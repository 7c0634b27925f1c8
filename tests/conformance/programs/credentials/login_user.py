# The login user of audit, which pam_loginuid sets and getlogin(3) reads.
#
# expect: moves
# as: root
# needs: audit in the kernel
import threading

from state import absent, blocked, same, turn

try:
    with open("/proc/self/loginuid", "w") as file:
        file.write("1234")
except OSError as error:
    absent(f"the login user cannot be set: {error}")
blocked(threading.Event().wait)
while turn():
    for thread in threading.enumerate():
        with open(f"/proc/self/task/{thread.native_id}/loginuid") as file:
            same("the login user", file.read(), "1234")
