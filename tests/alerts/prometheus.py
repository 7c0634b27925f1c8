"""A real Prometheus with the shipped rules, which scrapes a `dunlin web` for each node of a lab. All listen on 127.0.0.1."""

import json
import re
import secrets
import socket
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path

from lab import ENVIRONMENT, NODES, PATIENCE, Broken, Lab

RULES = Path(__file__).resolve().parents[2] / "packaging/dunlin-alerts.yml"
# The delays and the ranges of the rules are shortened by this measure. rules.yml tests their real lengths.
SECONDS_A_MINUTE = 6
# A shorter interval would also shorten the time for a scrape, whose default is 10 s.
SCRAPE_SECONDS = 10
# The labels that name what an alert is about.
SUBJECTS = ("node", "service", "path", "topic")


def free_ports(count: int) -> list[int]:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return ports


class Prometheus:
    def __init__(self, lab: Lab, work: Path) -> None:
        self.lab = lab
        self.work = work
        self.port, *exporter_ports = free_ports(1 + len(NODES))
        self.exporter_ports = dict(zip(NODES, exporter_ports))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def spawn(self, name: str, *words: str) -> None:
        with open(self.work / f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(words, env=ENVIRONMENT, stdin=subprocess.DEVNULL,
                                                    stdout=subprocess.DEVNULL, stderr=log)

    def end(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait(PATIENCE)

    def start_exporter(self, node: str) -> None:
        self.spawn(node, *self.lab.command, "--node", node, "web", "--port", str(self.exporter_ports[node]),
                   "--metrics-token-file", str(self.work / "token"))

    def start(self) -> None:
        token = secrets.token_hex(32)
        (self.work / "token").touch(mode=0o600)
        (self.work / "token").write_text(token)
        for node in NODES:
            self.start_exporter(node)
        rules = re.sub(r"\b(\d+)m\b", lambda time: f"{int(time[1]) * SECONDS_A_MINUTE}s", RULES.read_text())
        (self.work / "rules.yml").write_text(rules)
        job = {
            "job_name": "dunlin",
            "authorization": {"credentials": token},
            "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in self.exporter_ports.values()]}],
        }
        configuration = {
            "global": {"scrape_interval": f"{SCRAPE_SECONDS}s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [job],
        }
        # JSON is YAML.
        (self.work / "prometheus.yml").write_text(json.dumps(configuration))
        self.spawn("prometheus", "prometheus", f"--config.file={self.work}/prometheus.yml",
                   f"--storage.tsdb.path={self.work}/data", f"--web.listen-address=127.0.0.1:{self.port}")

    def close(self) -> None:
        for name in list(self.processes):
            self.end(name)

    def query(self, expression: str) -> list[dict[str, str]]:
        """The labels of each series of the result."""
        url = f"http://127.0.0.1:{self.port}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(url, timeout=PATIENCE) as answer:
            return [series["metric"] for series in json.load(answer)["data"]["result"]]

    def targets_up(self) -> int:
        try:
            return len(self.query("up == 1"))
        except OSError as error:
            if self.processes["prometheus"].poll() is not None:
                raise Broken("Prometheus has ended") from error
            return 0

    def alerts(self, expression: str = 'ALERTS{alertstate="firing"}') -> list[str]:
        """Each alert with its subject, such as "NodeDown n3". An alert that fires once for each target is listed so often."""
        def describe(labels: dict[str, str]) -> str:
            subjects = [labels[name] for name in SUBJECTS if name in labels]
            return " ".join([labels["alertname"].removeprefix("Dunlin"), *subjects])

        return sorted(map(describe, self.query(expression)))
