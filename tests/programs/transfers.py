"""transfers.py HOST: runs the transaction of pgbench in two sessions. Prints the PIDs of a busy and an idle backend.
After each line "more" it waits for two commits of each session. After another line the sessions stay open but idle."""
import os, random, subprocess, sys, threading, time

TRANSFER = """begin;
update pgbench_accounts set abalance = abalance + {0} where aid = {1};
update pgbench_tellers set tbalance = tbalance + {0} where tid = {2};
update pgbench_branches set bbalance = bbalance + {0} where bid = 1;
insert into pgbench_history (tid, bid, aid, delta) values ({2}, 1, {1}, {0});
commit; select 1"""


class Session(threading.Thread):
    def __init__(self):
        super().__init__(daemon=True)
        command = ["/usr/bin/psql", "-h", sys.argv[1], "-U", "postgres", "-qtA", "-v", "ON_ERROR_STOP=1"]
        self.psql = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.backend, self.commits, self.is_stopped = self.ask("select pg_backend_pid()"), 0, False

    def ask(self, query):
        print(query + ";", file=self.psql.stdin, flush=True)
        return int(self.psql.stdout.readline() or os._exit(1))

    def run(self):
        while not self.is_stopped:
            numbers = random.randint(-5000, 5000), random.randint(1, 100_000), random.randint(1, 10)
            self.commits += self.ask(TRANSFER.format(*numbers))


sessions, idle = [Session(), Session()], Session()
for session in sessions:
    session.start()
print(sessions[0].backend, idle.backend, sep="\n", flush=True)
while input() == "more":
    for session, goal in [(session, session.commits + 2) for session in sessions]:
        while session.commits < goal:
            time.sleep(0.005)
    print("committed", flush=True)
for session in sessions:
    session.is_stopped = True
    session.join()
missing = sum(session.commits for session in sessions) - sessions[0].ask("select count(*) from pgbench_history")
print(f"{missing} are missing" if missing else "all are in the history", flush=True)
sys.stdin.read()
