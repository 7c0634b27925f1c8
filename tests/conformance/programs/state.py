"""For the programs of the suite: `while turn():` check everything with `same(...)`."""
import os
import sys
import time

_turns = 0
_wrong = False


def turn():
    """Ends a turn: prints ok if all of it was as it should be. Begins the next after a moment, and returns its number."""
    global _turns, _wrong
    if _turns and not _wrong:
        say("ok")
    _turns += 1
    _wrong = False
    time.sleep(0.05 if _turns > 1 else 0)
    return _turns


def same(what, got, expected):
    """Checks that something is as expected, and prints WRONG if it is not."""
    if got != expected:
        wrong(f"{what}: expected {expected!r}, got {got!r}")


def wrong(text):
    """Says that something is wrong."""
    global _wrong
    _wrong = True
    say("WRONG: " + text)


def absent(why):
    """Ends a program with a header line `needs:` on a machine that lacks it."""
    say("absent: " + why)
    sys.exit(3)


def say(line):
    os.write(1, (line + "\n").encode())


def blocked(call):
    """Runs a call in a thread. It must not return: `still` of what this gives back says so."""
    import threading
    ended = []

    def run():
        try:
            ended.append(call())
        except BaseException as e:
            ended.append(e)

    threading.Thread(target=run, daemon=True).start()

    def still():
        same("what the blocked call returned", ended, [])
    return still
