# A Node.js program.
#
# expect: moves
# needs: Node.js
import os, shutil
from state import absent

if not shutil.which("node"):
    absent("no node")
script = """
let turn = 0;
setInterval(() => {
    turn++;
    const text = JSON.parse(JSON.stringify({ turn, list: Array(turn % 50).fill(turn) }));
    console.log(text.turn === turn && text.list.length === turn % 50 ? "ok" : "WRONG: " + turn);
}, 50);
"""
os.execvp("node", ["node", "-e", script])
