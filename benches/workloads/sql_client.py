"""sql_client.py HOST ROWS CONNECTIONS: asks MariaDB for 300 commits a second, until its input ends.

Prints the end of each, and the ms since it was due.
"""

import json
import random
import select
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

RATE = 300
host, rows, connections = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])


def ask(_number: int) -> list[tuple[float, float]]:
    answers = []
    command = ["mariadb", "-h", host, "--unbuffered", "--skip-column-names", "bank"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as client:
        assert client.stdin and client.stdout
        due = time.time()
        while not select.select([sys.stdin], [], [], max(0, due - time.time()))[0]:
            client.stdin.write(b"update accounts set balance = balance + 1 where id = %d; select 1;\n" % random.randint(1, rows))
            assert client.stdout.readline() == b"1\n"
            now = time.time()
            answers.append((now, (now - due) * 1e3))
            due += random.expovariate(RATE / connections)
    return answers


with ThreadPoolExecutor(connections) as pool:
    print(json.dumps([answer for answers in pool.map(ask, range(connections)) for answer in answers]))
