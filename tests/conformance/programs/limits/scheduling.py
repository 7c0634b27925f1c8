# The scheduling policies for batch and idle work.
#
# expect: moves
import os, threading
from state import same, turn

numbers = {}


def thread(policy):
    os.sched_setscheduler(0, policy, os.sched_param(0))
    numbers[threading.get_native_id()] = policy
    threading.Event().wait()


for policy in (os.SCHED_BATCH, os.SCHED_IDLE):
    threading.Thread(target=thread, args=[policy], daemon=True).start()
while len(numbers) < 2:
    pass
while turn():
    same("the policies", {n: os.sched_getscheduler(n) for n in numbers}, numbers)
