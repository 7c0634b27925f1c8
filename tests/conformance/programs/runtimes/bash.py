# A bash script with functions, arrays, a trap and background jobs.
#
# expect: moves
# with: tree
import os

script = r"""
declare -A seen
trap 'hits=$((hits + 1))' USR1
hits=0 turn=0
while :; do
    turn=$((turn + 1))
    kill -USR1 $$
    seen[$turn]=$((turn * 2))
    (exit $((turn % 50))) & wait $!
    status=$?
    words=$(echo one two | tr a-z A-Z)
    if [[ $status != $((turn % 50)) ]]; then echo "WRONG: exit status: $status"
    elif [[ ${seen[$turn]} != $((turn * 2)) || ${#seen[@]} != $turn ]]; then echo "WRONG: the array"
    elif [[ $hits != $turn ]]; then echo "WRONG: $hits signals of $turn"
    elif [[ $words != "ONE TWO" ]]; then echo "WRONG: a pipeline said $words"
    else echo ok; fi
    sleep 0.05
done
"""
os.execv("/bin/bash", ["bash", "-c", script])
