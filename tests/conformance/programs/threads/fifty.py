# Fifty threads that all do something.
#
# expect: moves
import threading, time
from state import same, turn, wrong

counts = [0] * 50


def thread(number):
    while True:
        counts[number] += 1
        time.sleep(0.05)


for number in range(50):
    threading.Thread(target=thread, args=[number], daemon=True).start()
last, since = list(counts), [time.monotonic()] * 50
while turn():
    for number in range(50):
        if counts[number] != last[number]:
            last[number], since[number] = counts[number], time.monotonic()
        elif time.monotonic() - since[number] > 10:
            wrong(f"thread {number} stands still")
