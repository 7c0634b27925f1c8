"""ledger.py write|check DIRECTORY COUNT: appends synced records to a ledger, or prints the confirmed ones that it lacks.

COUNT is a file elsewhere, with the number of records that fsync(2) has confirmed.
"""

import itertools
import os
import sys
import time

SIZE = 64


def record(number):
    return b"%*d" % (SIZE, number)


task, directory, count_path = sys.argv[1:]
count = os.open(count_path, os.O_RDWR | os.O_CREAT)
confirmed = int(os.pread(count, SIZE, 0) or 0)
ledger = os.open(f"{directory}/ledger", os.O_RDWR | os.O_CREAT if task == "write" else os.O_RDONLY)
if task == "check":
    print([number for number in range(confirmed) if os.pread(ledger, SIZE, number * SIZE) != record(number)])
    sys.exit()
os.fsync(os.open(directory, os.O_RDONLY))
for number in itertools.count(confirmed):
    os.pwrite(ledger, record(number), number * SIZE)
    os.fsync(ledger)
    os.pwrite(count, record(number + 1), 0)
    time.sleep(0.002)
