"""main.py DUNLIN [NAME[:USER]…]: the applications of applications.toml are used while each node in turn is drained, and switched
off and on. Their answers must equal those of an undisturbed run, and no request of their load may fail.
"""

import contextlib
import os
import signal
import sys
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "stack"))
from lab import NODES, Broken, Lab, say, until_none
from load import Clients, InsideLoad, Load, OutsideLoad

APPLICATIONS = tomllib.loads((HERE / "applications.toml").read_text())
# A lab has no name server, and servers that look up their callers would wait for one.
SETUP = """useradd -m -u 4242 -p "$(openssl passwd -5 -salt salt word)" -s /bin/bash ann
install -d -o $WHO -g $WHO /srv/data
sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf"""
CLIENT = """trap 'last=0' USR1
until ({ready}) >/dev/null 2>&1; do sleep 0.5; done
for ((i = 1, last = {uses}; i <= last; i++)); do echo "$i:" $( ({use}) 2>&1); sleep {pause}; done; echo over"""


class Trial:
    def __init__(self, lab, application, user):
        self.lab, self.user = lab, user
        self.application = application | (application.get("ordinary", {}) if user != "root" else {})
        self.port = f"PORT={self.application.get('port', '')}"

    def ids(self, user):
        """Only the nodes know the user that SETUP adds."""
        return "4242:4242" if user == "ann" else user

    def as_root(self, node, script):
        variables = [f"--env=WHO={self.user}", f"--env=NODE={node}", f"--env=KEY={self.key}", f"--env={self.port}"]
        self.lab.must("--node", node, "run", *variables, "--", "bash", "-ec", script)

    def start(self, uses, pause):
        application = self.application
        self.key = self.lab.must("run", "--", "sh", "-c", "ssh-keygen -qt ed25519 -N '' -f /srv/key; cat /srv/key")
        for node in NODES:
            self.as_root(node, "\n".join([SETUP, application.get("boot", ""), application.get("setup", "")]))
            self.as_root(node, "sync -f /etc /srv /var")
        home = self.lab.must("run", "getent", "passwd", self.user).split(":")[5]
        run = ["--node", "n1", "run", "-d", "--env", f"HOME={home}", "--env", self.port, "--cwd", "/"]
        for name, server in application["servers"].items():
            volumes = [word for it in server.get("volumes", []) for word in ("--volume", it)]
            user = server.get("user", self.user)
            self.lab.must(*run, "--user", self.ids(user), "--name", name, "--restart", "always", *volumes, "--", "bash", "-ec", server["run"])
        script = CLIENT.format(ready=application["ready"], use=application["use"], uses=uses, pause=pause)
        self.lab.must(*run, "--user", self.ids(self.user), "--name", "client", "--", "bash", "-c", script)

    def answers(self, node="n1"):
        return self.lab.must("--node", node, "logs", "client").splitlines()

    def await_answers(self, node):
        wanted = len(self.answers(node)) + 2
        until_none(lambda: len(self.answers(node)) < wanted and "the client gets no answers")

    def servers(self):
        return {row["name"]: row["pid"] for row in self.lab.json("ps") if row.get("name") not in (None, "", "load")}

    def finish(self):
        until_none(lambda: "over" not in self.answers() and "the client does not end")
        return self.answers()[:-1]

    def loads(self) -> list[Load]:
        if "load" not in self.application:
            return []
        clients = Clients(self.port, self.application["load"], self.application.get("session"))
        if self.application.get("local"):
            return [InsideLoad(self.lab, clients, self.ids(self.user))]
        return [OutsideLoad(self.lab, clients)]

    def reboot(self, node: str, to: str, closed: str, loads: list[Load]) -> None:
        """Drains a node while the third is closed, and switches it off and on."""
        lab = self.lab
        lab.must("drain", closed)
        lab.must("drain", node, "--dry-run")
        lab.must("drain", node)
        lab.must("lab", "off", node)
        self.await_answers(to)
        for load in loads:
            load.check(to)
        lab.must("lab", "on", node)
        until_none(lab.absences)
        for drained in node, closed:
            lab.must("drain", drained, "--undo")
        self.as_root(node, self.application.get("boot", ":"))

    def disturbed(self):
        lab = self.lab
        self.start(10**9, 0.5)
        self.await_answers("n1")
        servers = self.servers()
        with contextlib.ExitStack() as stack:
            loads = [stack.enter_context(contextlib.closing(load)) for load in self.loads()]
            for load in loads:
                load.check("n1")
            for node, to, closed in ("n1", "n2", "n3"), ("n2", "n3", "n1"), ("n3", "n1", "n2"):
                self.reboot(node, to, closed, loads)
            self.requests = sum(load.check("n1") for load in loads)
        if self.servers() != servers:
            raise Broken(f"{servers} have become {self.servers()}")
        lab.must("kill", "-s", "USR1", "client")
        answers = self.finish()
        for name in self.application["servers"]:
            lab.must("restart", name)
        again = ["run", "--user", self.ids(self.user), "--env", self.port, "--", "bash", "-c", self.application["ready"]]
        until_none(lambda: lab.call(*again).returncode and "it does not serve after a restart")
        return answers

    def undisturbed(self, uses):
        self.start(uses, 0)
        return self.finish()


def in_lab(lab, name, work):
    try:
        lab.up()
        return work()
    except Broken:
        place = HERE.parents[1] / "target/failed" / f"{lab.name}-{name}"
        lab.keep_logs(place)
        for run in [*APPLICATIONS[name.partition(":")[0]]["servers"], "client"]:
            (place / f"{run}.log").write_text(lab.call("logs", run).stdout)
        say(f"The logs are in {place}.")
        raise
    finally:
        lab.must("lab", "down")


def passes(binary, name):
    lab, (application, user) = Lab(binary), name.split(":")
    trial = Trial(lab, APPLICATIONS[application], user)
    try:
        got = in_lab(lab, name, trial.disturbed)
        wanted = in_lab(lab, name, lambda: trial.undisturbed(len(got)))
        if got != wanted:
            raise Broken(f"the answers differ: {[it for it in zip(got, wanted, strict=False) if it[0] != it[1]][:3]}")
        if got[1] != f"2: {trial.application['second']}":
            raise Broken(f"the application does not work: {got[1]}")
    except Broken as error:
        say(f"FAIL  {name}: {error}")
        return False
    say(f"ok    {name}, {len(got)} answers, {trial.requests} requests of load")
    return True


def main(binary, *chosen):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.umask(0o022)
    names = [f"{name}:{user}" for name, it in APPLICATIONS.items() for user in it["users"]]
    names = [it for it in names if not chosen or {it, it.partition(":")[0]} & set(chosen)]
    results = [passes(os.path.abspath(binary), it) for it in names]
    sys.exit(0 if results and all(results) else f"{results.count(True)} of {len(results)} have passed")


if __name__ == "__main__":
    main(*sys.argv[1:])
