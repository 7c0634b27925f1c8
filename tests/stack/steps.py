"""The disturbances. Each leaves all nodes on and open, and returns the services that it may have harmed."""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from lab import NODES, Broken, say, until_none

REFUSED = 4
# Each round has these steps, in an order of its own.
ROUND = [*["move"] * 6, "move_two", "move_worker", "drain", "drain_and_cut", "reboot", "cut", "cut_in_move", "fill"]


class Step:
    """Its choices depend only on its seed, and on where the services are."""

    def __init__(self, stack, seed, counts: Counter):
        self.stack, self.lab, self.counts, self.chance = stack, stack.lab, counts, random.Random(seed)
        self.processes = stack.processes("n1")
        self.name, self.second = self.chance.sample(stack.services, 2)
        self.aim_at(self.chance.choice([self.place(self.name), self.chance.choice(NODES)]))

    def aim_at(self, node):
        self.node, self.asked = node, self.other_than(node)

    def other_than(self, node):
        return self.chance.choice([it for it in NODES if it != node])

    def place(self, name):
        if not self.processes[name]:
            raise Broken(f"{name} has ended without a cause")
        return self.processes[name][0]["node"]

    def attempt(self, *words, may_fail=False):
        """Gives a command that may be refused. Returns whether it was done."""
        say("  dunlin " + " ".join(map(str, words)))
        done = self.lab.call("--node", self.asked, *words)
        outcome = {0: "done", REFUSED: "refused"}.get(done.returncode, "failed")
        if done.returncode:
            say(f"  {outcome}: " + "\n    ".join(done.stderr.splitlines()[-4:]))
        if outcome == "failed" and not may_fail:
            raise Broken(f"{words} has ended with {done.returncode}")
        if not may_fail:
            self.counts[words[0], outcome] += 1
        return outcome == "done"

    def move_words(self, name, to=None):
        pick = self.chance.choice
        return ["move", name, to or self.other_than(self.place(name)), "--tree", *pick([[], ["--leave-files"]]),
                "--mode", pick(["auto", "demand", "precopy", "hybrid"]), "--wait", pick(["resumed", "drained"])]

    def move(self):
        self.attempt(*self.move_words(self.name))
        return set()

    def move_two(self):
        with ThreadPoolExecutor() as pool:
            for moving in [pool.submit(self.attempt, *self.move_words(name)) for name in (self.name, self.second)]:
                moving.result()
        return set()

    def move_worker(self):
        """A worker serves apart from its family, and returns."""
        first, *others = self.processes[self.chance.choice(["web", "app", "db"])]
        worker = self.chance.choice([it for it in others if "autovacuum worker" not in it["command"]])
        for node in (self.other_than(worker["node"]), first["node"]):
            # PostgreSQL ends the backends of lost clients at any time.
            if not self.attempt("move", worker["pid"], node, may_fail=first["name"] == "db"):
                break
            self.stack.until_spared_are_served(set())
        return set()

    def drain_as_planned(self) -> bool:
        plan = self.lab.call("--node", self.asked, "drain", self.node, "--dry-run")
        is_done: bool = self.attempt("drain", self.node)
        if plan.returncode != (0 if is_done else REFUSED):
            raise Broken(f"the drain differs from its plan, which has ended with {plan.returncode}:\n{plan.stdout}{plan.stderr}")
        return is_done

    def is_drained(self):
        if self.drain_as_planned():
            return True
        # A drain does not look after the programs that use the node's files from elsewhere.
        self.processes = self.stack.processes(self.asked)
        for name in sorted(self.stack.needing(self.node, self.asked)):
            to = min(set(NODES) - {self.node, self.place(name)})
            self.attempt("move", name, to, "--tree", "--leave-files")
        return self.drain_as_planned()

    def drain(self):
        self.is_drained()
        self.lab.must("drain", self.node, "--undo")
        return set()

    def drain_and_cut(self):
        harmed = set() if self.is_drained() else self.stack.needing(self.node, self.asked)
        self.off_and_on(harmed)
        self.lab.must("drain", self.node, "--undo")
        return harmed

    def reboot(self):
        exposed = self.stack.needing(self.node, self.asked)
        say(f"  {self.node} shuts down")
        self.lab.shut_down(self.node)
        pids = self.stack.first_pids(self.asked)
        ended = {name for name in self.stack.services if pids.get(name) != self.stack.pids[name]}
        harmed = exposed & (ended | self.stack.needing(self.node, self.asked))
        self.counts["rescue", "done"] += len(exposed - harmed)
        self.counts["rescue", "refused"] += len(harmed)
        if not harmed:
            until_none(lambda: f"{self.node} is off" not in self.lab.complaints(self.asked) and "it has not signed off")
        return self.off_and_on(harmed)

    def cut(self):
        return self.off_and_on(self.stack.needing(self.node, self.asked))

    def cut_in_move(self):
        ends = [self.place(self.name), self.other_than(self.place(self.name))]
        self.aim_at(self.chance.choice(ends))
        needing = self.stack.needing(self.node, self.asked)
        with ThreadPoolExecutor() as pool:
            moving = pool.submit(self.attempt, *self.move_words(self.name, ends[1]), may_fail=True)
            time.sleep(0.03 * 100 ** self.chance.random())
            harmed = self.off_and_on(needing | {self.name})
            moving.result()
        return harmed

    def fill(self):
        harmed = self.stack.needing(self.node, self.asked)
        say(f"  the disk of {self.node} is full, which may harm {sorted(harmed)}")

        def is_unnamed():
            self.lab.fill(self.node)
            named = any(f"on {self.node}, the disk" in it for it in self.lab.complaints(self.asked))
            return not named and "`status` does not name the full disk"

        until_none(is_unnamed)
        time.sleep(self.chance.uniform(0, 4))
        match self.chance.choice(["drain", "cut", "move"]):
            case "drain":
                self.attempt("drain", self.node, may_fail=bool(harmed))
                self.lab.must("drain", self.node, "--undo")
            case "cut":
                self.off_and_on(harmed)
            case "move":
                to = None if self.place(self.second) == self.node else self.node
                if self.attempt(*self.move_words(self.second, to), may_fail=True):
                    harmed.add(self.second)
        self.stack.until_spared_are_served(harmed)
        self.lab.make_room(self.node)
        return harmed

    def stay_off(self) -> set[str]:
        """With two copies of each mirror, the other nodes do all the work. The node's return then harms nobody."""
        self.aim_at(next(self.stack.turns))
        # Give the node something to lose.
        if self.node not in map(self.place, self.stack.services):
            self.attempt(*self.move_words(self.name, self.node))
        until_none(lambda: self.lab.complaints(self.asked))
        harmed = self.stack.needing(self.node, self.asked)
        say(f"  {self.node} is off until all services answer, which may harm {sorted(harmed)}")
        self.lab.must("lab", "off", self.node)
        self.until_missed()
        until_none(lambda: self.lab.outages(self.asked))
        self.stack.check_services(harmed, self.asked)
        say(f"  all services answer without {self.node}")
        self.lab.must("lab", "on", self.node)
        until_none(self.lab.absences)
        return set()

    def until_missed(self) -> None:
        missed = {f"{self.node} is dead", f"{self.node} is off"}
        until_none(lambda: missed.isdisjoint(self.lab.complaints(self.asked)) and f"nobody misses {self.node}")

    def off_and_on(self, harmed):
        is_long = self.chance.random() < 0.5
        say(f"  {self.node} is off {'until it is missed' if is_long else 'briefly'}, which may harm {sorted(harmed)}")
        self.lab.must("lab", "off", self.node)
        if is_long:
            self.until_missed()
            self.stack.until_spared_are_served(harmed)
        self.lab.must("lab", "on", self.node)
        until_none(self.lab.absences)
        return harmed
