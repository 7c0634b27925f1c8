# A SQLite database with a transaction under way, in write-ahead mode.
#
# expect: moves
# with: own files
import sqlite3
from state import same, turn

base = sqlite3.connect("data.db", isolation_level=None)
base.execute("pragma journal_mode=wal")
base.execute("create table numbers (n integer)")
base.execute("begin")
total = 0
while number := turn():
    base.execute("insert into numbers values (?)", [number])
    total += number
    same("the sum", base.execute("select sum(n) from numbers").fetchone()[0], total)
    if number % 5 == 0:
        base.execute("commit")
        other = sqlite3.connect("data.db")
        same("what another connection sees", other.execute("select sum(n) from numbers").fetchone()[0], total)
        other.close()
        base.execute("begin")
