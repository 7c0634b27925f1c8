# A pool of processes (multiprocessing).
#
# expect: moves
# with: tree
import multiprocessing
from state import same, turn


def square(n):
    return n * n


with multiprocessing.get_context("fork").Pool(3) as pool:
    while number := turn():
        same("the squares", pool.map(square, range(number, number + 5)), [n * n for n in range(number, number + 5)])
