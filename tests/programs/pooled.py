"""A multiprocessing.Pool whose workers read a large shared input. Agents (agent.py) import this."""
import mmap, multiprocessing, os, random, zlib

PART = 16 << 10
shared = mmap.mmap(-1, 32 << 20)
shared[:] = random.randbytes(len(shared))


def work(task):
    """Long messages take several writes, and the longest do not fit into a pipe."""
    at, message = task
    return os.getpid(), (zlib.crc32(shared[at:at + PART]), message[::-1])


def start(workers):
    global pool
    pool = multiprocessing.get_context("fork").Pool(workers)
    return [worker.pid for worker in multiprocessing.active_children()]


def is_right():
    """Checks results until each worker has given some."""
    waited_for = {worker.pid for worker in multiprocessing.active_children()}
    while waited_for:
        tasks = [(random.randrange(len(shared)), random.randbytes(size)) for size in [10, 20_000, 100_000] * 8]
        for task, (pid, result) in zip(tasks, pool.map(work, tasks, 1)):
            if result != work(task)[1]:
                return False
            waited_for.discard(pid)
    return True


def finish():
    workers = multiprocessing.active_children()
    pool.close()
    pool.join()
    return [worker.exitcode for worker in workers]
