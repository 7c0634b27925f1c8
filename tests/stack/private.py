"""The same servers as containers with private networks. They find each other by name, and only nginx has a published port."""

import json
import shlex
import socket
from concurrent.futures import ThreadPoolExecutor

from lab import Broken
from stack import AMCHECK, HERE, PROGRAMS, Stack

# The image and the command of each. nginx looks its peer up at its start, so it comes last.
CONTAINERS = {
    "db": ("postgres", "postgres -D /srv/db -c jit=off -c timezone=UTC -c log_timezone=UTC"),
    "cache": ("redis", f"sh -c {shlex.quote((HERE / 'files/redis').read_text())} redis --port 6380"),
    "app": ("gunicorn", PROGRAMS["app"]),
    "web": ("nginx", PROGRAMS["web"]),
}
CLOSED_PORTS = (5432, 6380, 8000)


class PrivateStack(Stack):
    services = tuple(CONTAINERS)
    spared = ("move_worker",)

    def __init__(self, lab, work):
        super().__init__(lab, work)
        self.clients = [client for client in self.clients if "web" in client.needs]
        self.names = {}

    def start_services(self):
        images = {name: self.make_image(image) for name, (image, _) in CONTAINERS.items()}
        self.lab.up()
        prepare = f"""{self.work}/files/install; sed -i /timezone/d /srv/db/postgresql.conf; chown -R 999:999 /srv/db /srv/cache
            sed -i s/www-data/server/ /srv/web/nginx.conf"""
        self.lab.must("--node", "n1", "run", "--env", "INSIDE=app", "sh", "-ec", prepare)
        for name, (_, command) in CONTAINERS.items():
            network = ["-p", "80:80"] if name == "web" else []
            self.lab.must("--node", "n1", "run", "-d", "--restart", "always", "--name", name, *network, "--image", images[name],
                          "--volume", f"/srv/{name}:/srv/{name}", "--cwd", f"/srv/{name}", "--", *shlex.split(command))
            self.names[json.loads(self.lab.must("inspect", name))["container"]["directory"]] = name

    def owner_of(self, container):
        return self.names[container]

    def check_job(self, _node):
        """It has no job. Instead, no client may come in but by nginx."""
        def is_open(port):
            with socket.socket() as probe:
                probe.settimeout(0.3)
                return probe.connect_ex((self.lab.outside, port)) == 0

        with ThreadPoolExecutor(len(CLOSED_PORTS), initializer=self.lab.enter_client) as outside:
            if any(outside.map(is_open, CLOSED_PORTS)):
                raise Broken(f"one of the ports {CLOSED_PORTS} is open to the world")

    until_job_advances = check_job

    def check_database(self):
        self.lab.must("run", "--", *AMCHECK, "-h", "db", "postgres")
