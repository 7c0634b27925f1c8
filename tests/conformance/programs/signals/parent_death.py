# The signal that a child gets when its parent ends (PR_SET_PDEATHSIG).
#
# expect: moves
import ctypes, signal
from state import same, turn

libc = ctypes.CDLL(None)
libc.prctl(1, signal.SIGUSR2, 0, 0, 0)
got = ctypes.c_int()
while turn():
    libc.prctl(2, ctypes.byref(got), 0, 0, 0)
    same("the signal", got.value, signal.SIGUSR2)
