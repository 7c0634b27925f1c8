# shellcheck shell=bash
# Each shell of run.py reads this first. The functions serve the hidden commands of the pages.
unset BASH_ENV
set -o pipefail
repository=$(dirname "${BASH_SOURCE[0]}")/../..
# scripts/prepare may have put Compose there.
PATH=$PATH:$repository/target/tools/bin

# Three machines as the page on installing leaves them.
cluster() {
  mkdir nfs && dunlin lab up --own-files --single-device --gateway n1,n2,n3 --shared "$PWD/nfs" "$@"
}

# A service on n1 like that of the page on services. It syncs each write.
queue() {
  dunlin --node n1 run -d --name queue --restart always --volume /srv/queue --cwd /srv/queue -- \
    redis-server --port 7000 --requirepass change-me --appendonly yes --appendfsync always || return
  until [[ $(dunlin logs queue) == *'Ready to accept'* ]]; do sleep 0.1; done
}

# Waits until the shell's last background job has added some lines to a file. Fails if the job ends.
grows() {
  touch "$1"
  local goal=$(($(wc -l <"$1") + 5))
  while (($(wc -l <"$1") < goal)); do
    kill -0 $! || { tail "$1"; return 1; }
    sleep 0.1
  done
}

# Makes NAME.tar from this machine's packages.
image() {
  "$repository/scripts/make-image" "$1.layout" "$1" && tar -C "$1.layout" -cf "$1.tar" .
}

# Undoes `lab up --cpus`, in either version of control groups.
lift_cpu_limits() {
  local file
  while read -r file; do
    case $file in
      */cpu.max) echo max >"$file" ;;
      */cpu.cfs_quota_us) echo -1 >"$file" ;;
    esac
  done < <(find /sys/fs/cgroup -path "*$DUNLIN_LAB/n?/cpu.*" 2>/dev/null)
}

# A node of a lab has no systemd. It loses its power instead, which is the harder case.
systemctl() {
  case $1 in
    poweroff) dunlin lab off "$DUNLIN_NODE" ;;
    reboot) dunlin lab off "$DUNLIN_NODE" && dunlin lab on "$DUNLIN_NODE" ;;
    *) return 1 ;;
  esac
}

# A page must not change the machine that runs the test.
apt() { return 1; }
ufw() { return 1; }
