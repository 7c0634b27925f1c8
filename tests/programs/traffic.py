"""Traffic through pipes and sockets that checks itself. Agents (agent.py) import this."""
import ctypes, itertools, mmap, os, random, socket, struct, threading, time

PATTERN = random.Random(1).randbytes(100_003) * 2
is_stopped = False
count = 0
WRITES, READS = [1, 100, 4000, 9000], [1, 100, 3000, 8000]
PAUSE = 0.001
results, threads = [], []


def start(work, *arguments):
    threads.append(threading.Thread(target=lambda: results.append(work(*arguments))))
    threads[-1].start()


def advances(by=5):
    """Returns when this process has read or written some more."""
    goal = count + by
    while count < goal and all(thread.is_alive() for thread in threads):
        time.sleep(0.002)
    return count >= goal or results


def finish():
    """Stops to write, and returns the results of all threads."""
    global is_stopped
    is_stopped = True
    for thread in threads:
        thread.join()
    return results


def rounds():
    global count
    for number in itertools.count():
        yield number
        count += 1
        time.sleep(PAUSE)


def pattern(at, length):
    at %= len(PATTERN) // 2
    return PATTERN[at:at + length]


def produce(fd, end=os.close):
    at = 0
    for _ in rounds():
        if is_stopped:
            end(fd)
            return at
        at += os.write(fd, pattern(at, random.choice(WRITES)))


def consume(fd):
    at = 0
    for _ in rounds():
        data = os.read(fd, random.choice(READS))
        if data != pattern(at, len(data)):
            return f"wrong bytes at {at}: {len(data)} bytes from descriptor {fd}"
        if not data:
            return at
        at += len(data)


class Queue:
    """Numbered messages in a pipe. Each is written and read in two parts, under a semaphore in shared memory."""

    def __init__(self):
        self.libc, self.memory = ctypes.CDLL(None), mmap.mmap(-1, 8192)
        self.reading, self.writing = os.pipe()
        for at in 0, 4096:
            self.libc.sem_init(self.semaphore(at), 1, 1)

    def semaphore(self, at):
        return ctypes.byref(ctypes.c_char.from_buffer(self.memory, at))

    def in_turn(self, at, work):
        """Calls `work` with the next number until it returns something. The pause lets others get the semaphore."""
        number = ctypes.c_uint64.from_buffer(self.memory, at + 64)
        for _ in rounds():
            while self.libc.sem_wait(self.semaphore(at)):
                pass
            result = work(number.value)
            number.value += result is None
            self.libc.sem_post(self.semaphore(at))
            if result:
                return result
            time.sleep(0.01 if at == 0 else 0.005)

    def put(self, number):
        if is_stopped:
            return os.close(self.writing) or "closed"
        os.write(self.writing, struct.pack("Q", number))
        os.write(self.writing, pattern(number, 1000))

    def get(self, number):
        head = os.read(self.reading, 8)
        if not head:
            return "exact" if number == struct.unpack_from("Q", self.memory, 64)[0] else "too few"
        if head + os.read(self.reading, 1000) != struct.pack("Q", number) + pattern(number, 1000):
            return f"message {number} is wrong"

    def start_writer(self):
        start(self.in_turn, 0, self.put)

    def start_reader(self):
        os.close(self.writing)
        start(self.in_turn, 4096, self.get)


def message(number):
    """The bytes of a numbered message, and whether a pipe goes along."""
    return pattern(number, [1, 0, 30, 5000, 90_000, 7, 2][number % 7]), number % 21 in (2, 3)


def send_messages(to):
    for number in rounds():
        if is_stopped and number % 7 == 2:
            to.send(b"end")
            return number
        data, has_pipe = message(number)
        if not has_pipe:
            to.sendall(data) if data else to.send(data)
            continue
        reading, writing = os.pipe()
        os.write(writing, b"%d" % number)
        os.close(writing)
        socket.send_fds(to, [data], [reading])
        os.close(reading)


def receive_messages(source):
    """In a stream, descriptors must come with the first byte that they were sent with."""
    is_stream = source.type == socket.SOCK_STREAM
    for number in rounds():
        wanted, has_pipe = message(number)
        if is_stream and not wanted:
            continue
        data, pipes, *_ = socket.recv_fds(source, 1 if is_stream else 1 << 17, 2)
        while is_stream and data and data != b"end" and len(data) < len(wanted):
            data += source.recv(len(wanted) - len(data))
        if data == b"end":
            return number
        contents = [open(pipe, "rb").read() for pipe in pipes]
        if (data, contents) != (wanted, [b"%d" % number] * has_pipe):
            return f"wrong message {number} of {source.type!r}: {len(data)} bytes and {contents}"
