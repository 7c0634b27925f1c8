"""main.py DUNLIN MOVES: the PostgreSQL of `scripts/bench applications` goes round the nodes under load, and must stay whole."""

import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benches"))
from drive.cluster import Cluster
from drive.postgres import Postgres, programs

SUMS = """select sum(abalance) from pgbench_accounts union select sum(tbalance) from pgbench_tellers
    union select sum(bbalance) from pgbench_branches union select sum(delta) from pgbench_history"""


def check(server, confirmed):
    assert int(server.ask("psql", "-tAc", "select count(*) from pgbench_history")) >= confirmed > 0
    assert len(server.ask("psql", "-tAc", SUMS).split()) == 1, "the sums differ"
    assert server.ask(f"{programs()}/pg_amcheck", "--install-missing", "--heapallindexed") == ""


with Cluster(sys.argv[1]) as cluster:
    server = Postgres(cluster)
    with server.load() as answers:
        for move in range(1, int(sys.argv[2]) + 1):
            verify = ["--verify"] * (move % 50 == 2)
            report = json.loads(cluster.call("move", "--tree", "--json", *verify, "server", f"n{move % 3 + 1}"))[0]
            print(f"move {move}: {report['mode']} in {report['drained_ms']:.0f} ms, frozen for {report['freeze_ms']:.0f}", flush=True)
    check(server, len(answers))
    # That has read the buffers. The crash of a backend makes the server drop them, and read its files.
    victim = server.ask("psql", "-tAc", "select min(pid) from pg_stat_activity").strip()
    cluster.call("kill", "-s", "KILL", victim)
    is_gone = f"psql -tAc 'select count(*) from pg_stat_activity where pid = {victim}' | grep -qx 0"
    server.ask("timeout", "300", "sh", "-c", f"until {is_gone}; do sleep 0.5; done")
    check(server, len(answers))
print(f"PASS: {len(answers)} transactions; pg_amcheck is clean, also after a recovery")
