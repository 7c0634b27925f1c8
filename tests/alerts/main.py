"""main.py DUNLIN: each fault in a lab makes just its alerts fire in a real Prometheus, and its cure clears them."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "stack"))
from lab import NODES, Broken, Lab, say, until_none
from prometheus import Prometheus

SERVICE = ("run", "-d", "--restart", "always")
# umoci cannot set a health check, so it is written into the configuration of a Docker archive.
MAKE_IMAGE = r""""$1" layout shell
skopeo copy -q oci:layout:shell docker-archive:plain
mkdir parts
tar -C parts -xf plain
sed -i 's|"config":{|&"Healthcheck":{"Test":["CMD-SHELL","test ! -e /sick"],"Interval":1000000000,"Retries":1},|' parts/*.json
tar -C parts -cf image ."""


class Trial:
    def __init__(self, lab: Lab, prometheus: Prometheus) -> None:
        self.lab = lab
        self.prometheus = prometheus
        self.began = time.time()
        self.expected: set[str] = set()

    def on(self, node: str, *words: str) -> None:
        self.lab.must("--node", node, *words)

    def fired(self) -> set[str]:
        """The alerts that have fired since the last cure. One that the fault does not explain fails the test."""
        seconds = max(1, int(time.time() - self.began))
        fired = self.prometheus.alerts(f'last_over_time(ALERTS{{alertstate="firing"}}[{seconds}s])')
        if false := set(fired) - self.expected:
            raise Broken(f"these alerts are false: {sorted(false)}")
        if len(fired) > len(set(fired)):
            raise Broken(f"an alert has fired twice: {fired}")
        return set(fired)

    def until_fired(self, *alerts: str) -> None:
        self.expected.update(alerts)
        until_none(lambda: sorted(self.expected - self.fired()))
        say(f"  fired: {', '.join(alerts)}")

    def until_clear(self) -> None:
        until_none(lambda: self.lab.complaints("n1"))
        until_none(lambda: self.prometheus.targets_up() < len(NODES) and "a target is down")
        until_none(lambda: self.prometheus.alerts("ALERTS"))
        self.fired()
        say("  no alert is left")
        self.began = time.time()
        self.expected.clear()

    def start_services(self, work: Path) -> None:
        make_image = HERE.parents[1] / "scripts/make-image"
        subprocess.run(["sh", "-ec", MAKE_IMAGE, "sh", make_image], cwd=work, check=True)
        self.on("n1", *SERVICE, "--name", "box", "--image", f"docker-archive:{work}/image", "--", "sleep", "9999")
        self.on("n1", *SERVICE, "--name", "mirrored", "--volume", "/srv/mirrored", "--copies", "2",
                "--", "sleep", "infinity")
        self.on("n1", *SERVICE, "--name", "fragile", "--volume", "/srv/fragile",
                "--", "sh", "-c", "while [ ! -e /srv/fragile/broken ]; do sleep 0.2; done")
        self.on("n3", *SERVICE, "--name", "bound", "--volume", "/srv/bound", "--", "sleep", "infinity")

    def a_service_keeps_ending(self) -> None:
        self.on("n1", "run", "--", "touch", "/srv/fragile/broken")
        self.until_fired("ServiceDown fragile", "ServiceRestarting fragile", "StatusNotOk services")
        self.on("n1", "run", "--", "rm", "/srv/fragile/broken")

    def a_service_fails_its_health_check(self) -> None:
        self.on("n1", "exec", "box", "--", "touch", "/sick")
        self.until_fired("ServiceUnhealthy box", "StatusNotOk services")
        self.on("n1", "exec", "box", "--", "rm", "/sick")

    def a_drain_is_refused(self) -> None:
        self.on("n2", "run", "--", "mkdir", "/srv/results")
        self.on("n2", "run", "-d", "--name", "report", "--cwd", "/srv/results",
                "--", "sh", "-c", "date >first; exec sleep infinity")
        self.on("n2", "run", "--", "sh", "-c", "until [ -s /srv/results/first ]; do sleep 0.1; done")
        if self.lab.call("drain", "n2").returncode == 0:
            raise Broken("the drain has left a file behind")
        self.until_fired("DrainRefused n2", "StatusNotOk drains")
        self.on("n2", "stop", "report")
        self.on("n2", "drain", "n2", "--undo")

    def a_service_waits_for_a_dead_node(self) -> None:
        self.lab.must("lab", "off", "n3")
        self.until_fired("NodeDown n3", "ServiceDown bound", "VolumeUnavailable /srv/bound", "StatusNotOk members",
                         "StatusNotOk deaths", "StatusNotOk services", "StatusNotOk volumes")
        self.lab.must("lab", "on", "n3")

    def the_majority_is_off(self) -> None:
        for node in ("n2", "n3"):
            self.lab.must("lab", "off", node)
        # n1 freezes its own services.
        self.until_fired("QuorumLost", "NodeDown n2", "NodeDown n3", "MirrorDegraded /srv/mirrored",
                         "VolumeUnavailable /srv/bound",
                         *(f"ServiceDown {name}" for name in ("bound", "box", "fragile", "mirrored")),
                         *(f"StatusNotOk {topic}" for topic in ("members", "deaths", "services", "volumes")))
        for node in ("n2", "n3"):
            self.lab.must("lab", "on", node)

    def the_exporters_end(self) -> None:
        for node in NODES:
            self.prometheus.end(node)
        self.until_fired("ExporterGone")
        for node in NODES:
            self.prometheus.start_exporter(node)

    def all_nodes_reboot_in_turn(self) -> None:
        """That is no fault, so no alert may fire."""
        self.on("n1", "reboot", "--all")

    def run(self) -> None:
        self.until_clear()
        for step in (self.a_service_keeps_ending, self.a_service_fails_its_health_check, self.a_drain_is_refused,
                     self.a_service_waits_for_a_dead_node, self.the_majority_is_off, self.the_exporters_end,
                     self.all_nodes_reboot_in_turn):
            say(step.__name__.replace("_", " "))
            step()
            self.until_clear()
        say("PASS: each fault has fired its alerts and no others, and all have cleared")


def main(binary: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.umask(0o022)
    lab = Lab(os.path.abspath(binary))
    with tempfile.TemporaryDirectory(prefix="dunlin-alerts-", dir="/var/tmp") as name:
        work = Path(name)
        prometheus = Prometheus(lab, work)
        trial = Trial(lab, prometheus)
        try:
            lab.up()
            trial.start_services(work)
            until_none(lambda: lab.complaints("n1"))
            prometheus.start()
            trial.run()
        except Exception as error:
            place = HERE.parents[1] / "target/failed" / lab.name
            say(f"FAIL  {error}\nThe logs are in {place}.")
            lab.keep_logs(place)
            for log in work.glob("*.log"):
                shutil.copy(log, place)
            if os.environ.get("DUNLIN_HOLD"):
                say(f"The lab {lab.name} stays until process {os.getpid()} is interrupted.")
                signal.pause()
            raise
        finally:
            prometheus.close()
            lab.must("lab", "down")


if __name__ == "__main__":
    main(*sys.argv[1:])
