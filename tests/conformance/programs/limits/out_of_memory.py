# Who is ended first when memory runs out (oom_score_adj).
#
# expect: moves
from state import same, turn

open("/proc/self/oom_score_adj", "w").write("321")
while turn():
    same("the adjustment", open("/proc/self/oom_score_adj").read(), "321\n")
