"""bad_registry.py PORT ORIGINAL: passes on what the registry at ORIGINAL has as `shell`. The name of the image picks a fault."""
import http.server
import sys
import urllib.request


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.split("/")[2]
        status, kind, body = 200, "application/json", b"{}"
        if name == "limited":
            status, body = 429, b'{"errors": [{"code": "TOOMANYREQUESTS", "message": "slow down"}]}'
        elif not name or (name == "private" and self.headers["Authorization"] != "Basic bWU6c2VjcmV0"):
            status, body = 401, b'{"errors": [{"code": "UNAUTHORIZED", "message": "log in"}]}'
        else:
            kind = "application/vnd.oci.image.manifest.v1+json"
            request = urllib.request.Request(f"http://{sys.argv[2]}{self.path.replace(name, 'shell')}", headers={"Accept": kind})
            body = urllib.request.urlopen(request).read()
        self.send_response(status)
        for header in ("Content-Type", kind), ("Content-Length", len(body)), ("WWW-Authenticate", "Basic"), ("Retry-After", 0):
            self.send_header(*header)
        self.end_headers()
        if len(body) > 10000:
            body = {"cut": body[:5000], "wrong": body[:-8] + bytes(8)}.get(name, body)
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("", int(sys.argv[1])), Handler)
print("ready", flush=True)
server.serve_forever()
