# The processor time used so far (getrusage(2), times(2)).
#
# expect: starts anew
import time
from state import turn, wrong

while time.process_time() < 0.5:
    pass
last = time.process_time()
while turn():
    now = time.process_time()
    if now < last and now > 0.4:
        wrong(f"the processor time went from {last} to {now}")
    last = now
