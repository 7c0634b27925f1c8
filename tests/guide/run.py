#!/usr/bin/env python3
"""Types the commands of a page of the guide into a lab, and compares their exit codes and output with the page."""

import argparse
import contextlib
import json
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from page import steps

HERE = Path(__file__).resolve().parent
# The addresses in the pages: the outside address of a cluster, and that of the lab with the default name.
OUTSIDE = re.compile(r"192\.0\.2\.10\b|10\.237\.125\.1\b")
CLUSTER_NAME = re.compile(r"(?:(?<=host=)|(?<=-h )|(?<=http://))dunlin\b")
ENDED = re.compile(rb"(.*)\n-- exit code (\d+)\n", re.DOTALL)


class Reader:
    """Somebody with a shell on each host of a lab."""

    def __init__(self, binary, name, work, patience):
        # scripts/test takes down a lab with such a name if its process is gone.
        self.name = f"t-g{name[:5].lower()}-{os.getpid()}"
        self.command, self.work, self.patience, self.shells = [binary, "--lab", self.name], work, patience, {}
        work.chmod(0o755)
        (work / "bin").mkdir()
        (work / "bin/dunlin").symlink_to(binary)

    def log_in(self, host):
        path = f"{self.work}/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        variables = {"PATH": path, "HOME": self.work, "DUNLIN_LAB": self.name, "BASH_ENV": HERE / "shell.sh"}
        if host.startswith("n"):
            variables["DUNLIN_NODE"] = host
        outside = [*self.command, "lab", "exec", "client", "--"] if host == "client" else []
        return subprocess.Popen([*outside, "bash"], cwd=self.work, env=variables, umask=0o022, start_new_session=True,
                                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0)

    def outside_address(self, _match):
        status = subprocess.run([*self.command, "lab", "status", "--json"], stdout=subprocess.PIPE, check=False)
        return json.loads(status.stdout)["outside_address"]

    def give(self, host, command):
        """Returns the exit code and the output."""
        if host not in self.shells:
            self.shells[host] = self.log_in(host)
        shell, said = self.shells[host], b""
        command = CLUSTER_NAME.sub(self.name, OUTSIDE.sub(self.outside_address, command))
        command = command.replace("/mnt/nfs", f"{self.work}/nfs")
        # The shell's own input has the commands, so no command may read it.
        shell.stdin.write(f"eval {shlex.quote(command)} </dev/null; printf '\\n-- exit code %s\\n' $?\n".encode())
        while not (ended := ENDED.match(said)):
            if not (select.select([shell.stdout], [], [], 120)[0] and (more := shell.stdout.read(65536))):
                sys.exit(f"the command does not end; it has printed {said!r}")
            said += more
        return int(ended[2]), ended[1].decode(errors="replace").replace(self.name, "lab").rstrip()

    def follow(self, step):
        """Returns how the result differs from the page, or None."""
        print(f"{step.host}# {step.command}", flush=True)
        deadline = time.monotonic() + self.patience
        while True:
            code, said = self.give(step.host, step.command)
            complaint = step.complaint(code, said)
            if not complaint or not step.is_repeated or time.monotonic() > deadline:
                print(said, end="\n" if said else "", flush=True)
                return complaint
            time.sleep(0.2)

    def keep_logs(self):
        place = HERE.parents[1] / "target/failed" / self.name
        for log in Path("/run/dunlin/lab", self.name).glob("*/*.log"):
            (place / log.parent.name).mkdir(parents=True, exist_ok=True)
            shutil.copy(log, place / log.parent.name)
        print(f"the lab's logs are in {place}")

    def close(self):
        for shell in self.shells.values():
            os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
        subprocess.run([*self.command, "lab", "down"], stdout=subprocess.DEVNULL, check=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("page", type=Path)
    parser.add_argument("--keep-going", action="store_true", help="wait only briefly, and go on after a difference")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not (all_steps := steps(args.page.read_text(encoding="utf-8"))):
        sys.exit(f"{args.page} has no command")
    has_failed, patience = False, 20 if args.keep_going else 120
    with (
        tempfile.TemporaryDirectory(prefix="dunlin-guide-") as work,
        contextlib.closing(Reader(args.binary.resolve(), args.page.stem, Path(work), patience)) as reader,
    ):
        for step in all_steps:
            if complaint := reader.follow(step):
                print(f"FAILED {args.page}:{step.line}: {complaint}")
                has_failed = True
                if not args.keep_going:
                    reader.keep_logs()
                    break
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
