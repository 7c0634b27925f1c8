# Long sleeps: nanosleep(2), and clock_nanosleep(2) until a time.
#
# expect: moves
import signal, time
from state import blocked, turn

checks = [blocked(lambda: time.sleep(1000)), blocked(lambda: signal.sigtimedwait([signal.SIGUSR2], 1000))]
while turn():
    for still in checks:
        still()
