# A pipeline of shell commands.
#
# expect: moves
# with: tree
import subprocess
from state import same, turn

shell = subprocess.Popen(["sh", "-c", "while read x; do echo $x; done | sed -u s/a/b/ | cat"],
                         stdin=subprocess.PIPE, stdout=subprocess.PIPE)
while number := turn():
    shell.stdin.write(b"a%d\n" % number)
    shell.stdin.flush()
    same("what comes out", shell.stdout.readline(), b"b%d\n" % number)
