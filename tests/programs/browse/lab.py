"""The operator's shell beside the browser: `dunlin` commands, and `dunlin web` itself."""

import json
import subprocess
import urllib.request

# No process moves while it has this socket.
STUCK = "python3 -c 'import socket, signal; s = socket.socket(16, socket.SOCK_RAW, 16); print(0); signal.pause()'"


class Lab:
    def __init__(self, dunlin, name):
        self.command = [dunlin, "--lab", name]
        self.server = None
        self.address = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop_serving()

    def must(self, *words):
        """Returns the output of a command that must succeed."""
        done = subprocess.run([*self.command, *map(str, words)], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done
        return done.stdout

    def start(self, node, script, *flags):
        """Starts a shell script in the background, and returns its PID."""
        flags = ["-d", "--cwd", "/", "--env", "PYTHONUNBUFFERED=1", *flags]
        return int(self.must("--node", node, "run", *flags, "--", "sh", "-c", script).split()[0])

    def processes(self):
        return json.loads(self.must("ps", "--json"))

    def places(self):
        """The node of each process, by PID."""
        return {process["pid"]: process["node"] for process in self.processes()}

    def pid_of(self, command):
        return next(process["pid"] for process in self.processes() if process["command"] == command)

    def serve(self, node="n1", port=0):
        """Starts `dunlin web` in place of the last one, and returns its address."""
        self.stop_serving()
        words = [*self.command, "--node", node, "web", "--port", str(port)]
        self.server = subprocess.Popen(words, stdout=subprocess.PIPE, text=True)
        self.address = self.server.stdout.readline().strip()
        return self.address

    def metrics(self):
        base, token = self.address.split("#")
        request = urllib.request.Request(f"{base}metrics", headers={"Authorization": f"Bearer {token}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return response.read().decode()

    def stop_serving(self):
        if self.server:
            self.server.terminate()
            self.server.communicate()
            self.server = None
