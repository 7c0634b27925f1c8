# An eventfd's counter, as a number and as a semaphore.
#
# expect: moves
import os
from state import same, turn

counter, semaphore = os.eventfd(0), os.eventfd(5, os.EFD_SEMAPHORE)
number = 0
while turn():
    number += 3
    os.eventfd_write(counter, number)
    same("the counter", os.eventfd_read(counter), number)
    same("the semaphore", os.eventfd_read(semaphore), 1)
    os.eventfd_write(semaphore, 1)
