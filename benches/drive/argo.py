"""ArgoDSM, the peer for shared memory (Kaxiras et al., HPDC 2015). Its programs are written for it, and nothing is encrypted.

ARGO_PREFIX names the directory in which it is installed. It needs Open MPI with UCX, as Debian has it.
"""
import os
import subprocess
from statistics import median

from drive.lab import WORKLOADS, Broken
from drive.report import row

PREFIX = os.environ.get("ARGO_PREFIX")


def run(lab, cpus, what, pages_per_fault):
    """Runs peer/argo.cpp on n1 and n2, over TCP. Returns its lines as lists of words."""
    program, agent = lab.work / "argo", lab.work / "on-n2"
    subprocess.run(["mpicxx", "-std=c++17", "-O2", f"-I{PREFIX}/include", f"-I{PREFIX}/include/argo", WORKLOADS.parent / "peer" / "argo.cpp",
                    f"-L{PREFIX}/lib", f"-Wl,-rpath,{PREFIX}/lib", "-largo", "-largobackend-mpi", "-o", program], check=True)
    agent.write_text(f'#!/bin/sh\nshift\nexec {lab.dunlin} lab exec --name {lab.name} n2 -- taskset -c {cpus["n2"]} unshare --uts sh -c "hostname n2; $*"\n')
    agent.chmod(0o755)
    link = lab.command("lab", "exec", "--name", lab.name, "n1", "--", "ip", "-4", "-br", "addr", "show", "scope", "global").split()[0].split("@")[0]
    settings = {"plm_rsh_agent": agent, "osc": "ucx", "pml": "ob1", "btl": "tcp,self", "btl_tcp_if_include": link, "oob_tcp_if_include": link}
    variables = ["UCX_TLS=tcp,self", f"UCX_NET_DEVICES={link}", "ARGO_PRINT_STATISTICS=0", f"ARGO_LOAD_SIZE={pages_per_fault}"]
    options = [word for pair in settings.items() for word in ("--mca", *pair)] + [word for one in variables for word in ("-x", one)]
    ranks = lab.inside("n1", "taskset", "-c", cpus["n1"], "mpirun", "--allow-run-as-root", "--timeout", 60, "--bind-to", "none", *options,
                       "--host", f"localhost,{lab.address('n2')}", "-n", 2, program, what)
    text = ranks.communicate()[0]
    if ranks.returncode or "corrupt" in text:
        raise Broken(f"ArgoDSM: exit {ranks.returncode}: {text[-200:]}")
    return [line.split() for line in text.splitlines()]


def compared(lab, cpus, what, ours, pages_per_fault=8):
    """Rows that hold our times against ArgoDSM's; none if it is not installed. `ours` has a figure's name and time by its word."""
    if not PREFIX:
        return
    lines = run(lab, cpus, what, pages_per_fault)
    for word, (figure, took) in ours.items():
        theirs = median(float(line[1]) for line in lines if line[:1] == [word])
        yield row(what, figure, "µs", [took], against="µs by ArgoDSM", reference=theirs)
