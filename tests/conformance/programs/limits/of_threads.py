# Nice values and processors of single threads.
#
# expect: moves
import os, threading
from state import same, turn

wanted = {}


def thread(number):
    own = threading.get_native_id()
    os.setpriority(os.PRIO_PROCESS, own, number)
    os.sched_setaffinity(own, {processors[number % len(processors)]})
    wanted[own] = number, {processors[number % len(processors)]}
    threading.Event().wait()


processors = sorted(os.sched_getaffinity(0))
for number in (3, 8):
    threading.Thread(target=thread, args=[number], daemon=True).start()
while len(wanted) < 2:
    pass
while turn():
    same("nice values and processors", {t: (os.getpriority(os.PRIO_PROCESS, t), os.sched_getaffinity(t)) for t in wanted}, wanted)
