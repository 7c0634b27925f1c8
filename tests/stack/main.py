"""main.py DUNLIN stack|private|mirrored SEED MINUTES: the soak of a stack of real programs. See docs/testing.md."""

import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from lab import Broken, Lab, say
from mirrored import MirroredStack
from private import PrivateStack
from stack import HERE, Stack
from steps import ROUND, Step

STACKS = {"stack": Stack, "private": PrivateStack, "mirrored": MirroredStack}
LEAST_DONE = {"move": 3 / 4, "drain": 1 / 3}


def disturb(stack, seed, minutes):
    """Makes at least one round."""
    steps = [kind for kind in (*ROUND, *stack.added) if kind not in stack.spared]
    chance, kinds, number = random.Random(seed), [], 0
    counts, moved, end = Counter(), Counter(), time.monotonic() + minutes * 60
    while number < len(steps) or time.monotonic() < end:
        kinds = kinds or chance.sample(steps, len(steps))
        kind, number = kinds.pop(), number + 1
        step = Step(stack, chance.random(), counts)
        before = {name: (stack.pids.get(name), step.place(name)) for name in stack.services}
        say(f"step {number}: {kind}; " + ", ".join(f"{name} {pid} on {node}" for name, (pid, node) in before.items()))
        stack.check(getattr(step, kind)(), step.asked)
        for name, rows in stack.processes(step.asked).items():
            pid, node = before[name]
            moved[name] += any(row["pid"] == pid and row["node"] != node for row in rows)
    stack.check_all_data()
    say(f"{number} steps; " + ", ".join(f"{count} {verb}s {how}" for (verb, how), count in sorted(counts.items())))
    say(f"moved alive: {dict(moved)}")
    rounds = number // len(steps)
    for verb, share in LEAST_DONE.items():
        if counts[verb, "done"] < share * (counts[verb, "done"] + counts[verb, "refused"]):
            raise Broken(f"too many {verb}s were refused")
    if idle := [name for name in stack.services if moved[name] < rounds // 2]:
        raise Broken(f"{idle} have hardly moved")


def main(binary, kind, seed, minutes):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.umask(0o022)
    lab = Lab(os.path.abspath(binary))
    # The nodes start with the files of the machine, but for those of a tmpfs.
    with tempfile.TemporaryDirectory(prefix=lab.name, dir="/var/tmp") as work:
        try:
            stack = STACKS[kind](lab, Path(work))
            stack.start()
            disturb(stack, int(seed), float(minutes))
        except Exception as error:
            place = HERE.parents[1] / "target/failed" / lab.name
            say(f"FAIL  {error}\nThe logs are in {place}.")
            lab.keep_logs(place)
            if os.environ.get("DUNLIN_HOLD"):
                say(f"The lab {lab.name} stays until process {os.getpid()} is interrupted.")
                signal.pause()
            raise
        finally:
            lab.must("lab", "down")


if __name__ == "__main__":
    main(*sys.argv[1:])
