"""The services, their twins outside dunlin, and what must hold after each disturbance."""

import shlex
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from clients import TWIN, all_clients
from lab import ENVIRONMENT, NODES, Broken, say, until_none

HERE = Path(__file__).resolve().parent
# Each has the volume /srv/NAME.
PROGRAMS = {
    "db": "setpriv --reuid=postgres --regid=postgres --clear-groups postgres -D /srv/db",
    "cache": "bash redis --port 6380",
    "app": "gunicorn --bind 0.0.0.0:8000 --workers 2 --timeout 300 app",
    "web": "nginx -p /srv/web -c nginx.conf -e stderr",
    "job": "bash job",
}
AMCHECK = ("pg_amcheck", "-U", "postgres", "--install-missing", "--heapallindexed")
# The dependencies of `dunlin ps` whose loss a program does not notice.
HARMLESS = {"home", "streams"}


class Stack:
    services = (*PROGRAMS, "box")
    # The steps of steps.py that do not suit it, and those that it has beyond a round.
    spared = ()
    added: tuple[str, ...] = ()

    def __init__(self, lab, work):
        self.lab, self.work, self.clients = lab, work, all_clients(lab)
        self.pids, self.rounds = {}, 0

    def make_image(self, name):
        subprocess.run([HERE.parents[1] / "scripts/make-image", self.work / "image", name], check=True)
        subprocess.run(["umoci", "config", "--image", f"{self.work}/image:{name}", "--clear=config.entrypoint"], check=True)
        return f"oci:{self.work}/image:{name}"

    def start(self):
        shutil.copytree(HERE / "files", self.work / "files")
        self.start_services()
        self.start_twin()
        for client in self.clients:
            client.start()
        self.check(set(self.services), "n1")

    def start_services(self):
        image = self.make_image("redis")
        self.lab.up()
        run = ["--node", "n1", "run", "--env", f"INSIDE={self.lab.inside}"]
        self.lab.must(*run, self.work / "files/install")
        service = [*run, "-d", "--restart", "always", "--name"]
        for name, command in PROGRAMS.items():
            self.lab.must(*service, name, *self.storage(name), *shlex.split(command))
        container = ["--network", "host", "--image", image, *self.storage("box")]
        self.lab.must(*service, "box", *container, "--", "sh", "-c", (HERE / "files/redis").read_text())

    def storage(self, name: str) -> list[str]:
        """The options that say where a service keeps its data. The container keeps it in its own files."""
        return [] if name == "box" else ["--volume", f"/srv/{name}", "--cwd", f"/srv/{name}"]

    def owner_of(self, _container):
        return "box"

    def start_twin(self):
        """It runs on the outside host, so it ends with the lab."""
        servers = "".join(f"(cd {name}; exec {command}) & " for name, command in PROGRAMS.items() if name != "job")
        script = f"""exec 3>&1 >&2; mount -t tmpfs twin /srv; mount -t tmpfs twin /dev/shm; {self.work}/files/install
            cd /srv; {servers} bash cache/redis & cd job; bash job once
            timeout 180 bash -c 'until pg_isready -h {TWIN} && : </dev/tcp/{TWIN}/8000; do sleep 0.5; done'
            cat results >&3; wait"""
        apart = ["lab", "exec", "client", "--", "unshare", "--mount", "--ipc", "--pid", "--fork", "sh", "-ec", script]
        with open(self.work / "twin.log", "w") as log:
            twin = subprocess.Popen([*self.lab.command, *apart], env={**ENVIRONMENT, "INSIDE": TWIN}, text=True,
                                    stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        if not (result := twin.stdout.readline()):
            raise Broken(f"the twin does not start: {(self.work / 'twin.log').read_text()}")
        self.digest = result.split()[1]

    def processes(self, asked):
        """The rows of `ps` for each service, its first process first."""
        rows, found = self.lab.json("--node", asked, "ps"), {}
        for name in self.services:
            found[name], parents = [], [row for row in rows if row["name"] == name]
            if len({row["pid"] for row in parents}) > 1:
                raise Broken(f"{name} runs twice: {parents}")
            while parents:
                found[name] += parents
                parents = [row for row in rows if row["ppid"] in {parent["pid"] for parent in parents}]
        return found

    def stored_on(self, node, asked):
        """The services whose volume is on a node, or on its way there."""
        volumes = self.lab.json("--node", asked, "volumes")
        here = [it for it in volumes if node in (it["node"], it["copying_to"])]
        return {Path(it["path"]).name if it["path"].startswith("/srv/") else self.owner_of(it["path"]) for it in here}

    def needing(self, node, asked):
        """The services that the loss of a node may harm, by what dunlin tells."""
        def needs(row):
            return row["node"] == node or set(row["depends_on"].get(node, [])) - HARMLESS

        stored = self.stored_on(node, asked)
        return stored | {name for name, rows in self.processes(asked).items() if any(map(needs, rows))}

    def first_pids(self, asked):
        return {name: rows[0]["pid"] for name, rows in self.processes(asked).items() if rows}

    def until_served(self, clients):
        goals = {client: client.confirmed + 3 for client in clients}

        def waiting():
            for client in clients:
                if not client.is_alive():
                    raise Broken(f"the client of {client.name} has ended: {client.wrong}")
            late = [client for client in clients if client.confirmed < goals[client]]
            return [f"the client of {client.name} gets no answer {client.errors[-1:]}" for client in late]

        until_none(waiting)

    def until_spared_are_served(self, harmed):
        self.until_served([client for client in self.clients if not client.needs & harmed])

    def check_job(self, node):
        """Returns the number of rounds. The job has synced all but the last."""
        lines = self.lab.must("--node", node, "run", "cat", "/srv/job/results").splitlines()
        if len(lines) < self.rounds - 1:
            raise Broken(f"the job had {self.rounds} results, and has {len(lines)}")
        for number, line in enumerate(lines[:-1]):
            if line.split() != [str(number), self.digest]:
                raise Broken(f"round {number} of the job gave {line!r}, and its twin {self.digest}")
        self.rounds = max(self.rounds, len(lines))
        return len(lines)

    def until_job_advances(self, node):
        rounds = self.check_job(node)
        until_none(lambda: self.check_job(node) <= rounds and "the job does not advance")

    def check(self, harmed, node):
        """All works again. Only the `harmed` services may have started anew, or have failed their clients."""
        if harmed:
            until_none(lambda: self.lab.complaints(node))
        self.check_services(harmed, node)

    def check_services(self, harmed: set[str], node: str) -> None:
        """The part of `check` that does not need all nodes."""
        for client in self.clients:
            if client.needs & harmed:
                client.hang_up()
        self.until_served(self.clients)
        (self.until_job_advances if "job" in harmed else self.check_job)(node)
        pids = self.first_pids(node)
        for name in set(self.services) - harmed:
            if pids.get(name) != self.pids.get(name):
                raise Broken(f"{name} has ended without a cause, as process {self.pids.get(name)}")
        self.pids = pids
        for client in self.clients:
            if client.errors and not client.needs & harmed:
                raise Broken(f"the client of {client.name} got errors without a cause: {client.errors[:3]}")
            client.errors.clear()

    def check_all_data(self):
        for node in NODES:
            self.until_job_advances(node)
        self.check(set(), "n1")
        until_none(lambda: self.lab.complaints("n1"))
        for client in self.clients:
            client.is_ending = True
        until_none(lambda: [f"the client of {it.name} gets no answer" for it in self.clients if it.is_alive()])
        with ThreadPoolExecutor(1, initializer=self.lab.enter_client) as outside:
            for client in self.clients:
                if client.wrong or not outside.submit(client.has_equal_content).result():
                    raise Broken(f"{client.name} differs from its twin: {client.wrong or 'in its data'}")
        self.check_database()
        say(f"equal to the twin: {sum(it.confirmed for it in self.clients)} answers, {self.rounds} builds, all data")

    def check_database(self):
        self.lab.must("lab", "exec", "client", "--", *AMCHECK, "-h", self.lab.outside, "postgres")
