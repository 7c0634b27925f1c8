"""The application: GET /ERA/NUMBER makes an entry in both databases.

A worker keeps its connections until one fails or the era changes. So a lost connection reaches the client as an error.
"""

import json
import os

from ledgers import Postgres, Redis

DB, CACHE = (os.environ.get("INSIDE", name) for name in ("db", "cache"))
by_era = {}


def application(request, respond):
    _, era, number = request["PATH_INFO"].split("/")
    ledgers = by_era.pop(era, None) or [Postgres(DB, "app"), Redis(CACHE, 6380, "app")]
    by_era.clear()
    are_new, answers = zip(*(ledger.enter(int(number)) for ledger in ledgers))
    by_era[era] = ledgers
    body = json.dumps([all(are_new), answers]).encode()
    respond("200 OK", [("Content-Length", str(len(body)))])
    return [body]
