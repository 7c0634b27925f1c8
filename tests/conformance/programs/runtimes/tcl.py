# A Tcl program with an event loop.
#
# expect: moves
# needs: tclsh
import os, shutil
from state import absent

if not shutil.which("tclsh"):
    absent("no tclsh")
open("program.tcl", "w").write("""
set turn 0
proc next {} {
    global turn seen
    incr turn
    set seen($turn) [string repeat x [expr {$turn % 50}]]
    puts [expr {[array size seen] == $turn && [string length $seen($turn)] == $turn % 50 ? "ok" : "WRONG: $turn"}]
    flush stdout
    after 50 next
}
next
vwait forever
""")
os.execvp("tclsh", ["tclsh", "program.tcl"])
