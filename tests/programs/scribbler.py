"""scribbler.py DIR: changes files at random, and compares them with a model in memory. Prints a line after each round."""
import ctypes
import os
import random
import sys

os.chdir(sys.argv[1])
random.seed(1)
NAMES = [f"{sys.argv[1]}/{directory}/{name}" for directory in "ab" for name in "xyz"]
# The content of each name, and of some open files. Hard links have the same object.
named, held = {}, []
os.mkdir("a")
os.mkdir("b")


def change(file, model):
    offset, length = random.randrange(300_000), random.randrange(1, 40_000)
    what = random.choice(["write", "write", "write", "truncate", "punch"])
    if what == "write":
        model.extend(bytes(max(0, offset - len(model))))
        model[offset : offset + length] = data = random.randbytes(length)
        assert os.pwrite(file, data, offset) == length
    elif what == "truncate":
        model[:] = model[:offset].ljust(offset, b"\0")
        os.ftruncate(file, offset)
    else:
        model[offset : offset + length] = bytes(len(model[offset : offset + length]))
        assert ctypes.CDLL(None).fallocate(file, 3, ctypes.c_long(offset), ctypes.c_long(length)) == 0


def step():
    name, other = random.sample(NAMES, 2)
    what = random.choice(["open", "open", "held", "held", "unlink", "rename", "link", "swap"])
    if what == "open":
        held.append((os.open(name, os.O_RDWR | os.O_CREAT), named.setdefault(name, bytearray())))
        change(*held[-1])
        if len(held) > 3:
            os.close(held.pop(0)[0])
    elif what == "held" and held:
        change(*random.choice(held))
    elif what == "unlink" and name in named:
        os.unlink(name)
        del named[name]
    elif what == "rename" and name in named and named.get(other) is not named[name]:
        os.rename(name, other)
        named[other] = named.pop(name)
    elif what == "link" and name in named and other not in named:
        os.link(name, other)
        named[other] = named[name]
    elif what == "swap":
        for old, new in "ac", "ba", "cb":
            os.rename(old, new)
        swapped = {NAMES[NAMES.index(it) - 3]: model for it, model in named.items()}
        named.clear()
        named.update(swapped)


while True:
    for _ in range(10):
        step()
    assert {f"{sys.argv[1]}/{it}/{name}" for it in os.listdir() for name in os.listdir(it)} == set(named)
    for name, model in named.items():
        with open(name, "rb") as file:
            assert file.read() == model, name
            assert os.fstat(file.fileno()).st_nlink == sum(it is model for it in named.values()), name
    for file, model in held:
        assert os.pread(file, 1 << 19, 0) == model
    print("round done", flush=True)
