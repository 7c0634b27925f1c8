"""limited.py HOST: connects to two workers of nginx and prints their PIDs. Each line "WORKER KEY" then makes a request
to worker 0 or 1, and its status is printed. Worker 2 stands for a new connection."""
import http.client, sys


def get(connection, key):
    connection.request("GET", f"/?key={key}")
    response = connection.getresponse()
    response.read()
    return response


def connect():
    return http.client.HTTPConnection(sys.argv[1], 8080)


workers = {}
while len(workers) < 2:
    connection = connect()
    workers[get(connection, "").getheader("Worker")] = connection
print(*workers, flush=True)
for line in sys.stdin:
    worker, key = line.split()
    print(get([*workers.values(), connect()][int(worker)], key).status, flush=True)
