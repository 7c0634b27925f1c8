#!/usr/bin/env bash
set -euo pipefail
export PGDATA=/var/lib/postgresql/data PATH=/usr/lib/postgresql/17/bin:$PATH
if ((EUID == 0)); then
  mkdir -p $PGDATA /run/postgresql
  find /var/lib/postgresql /run/postgresql ! -user postgres -exec chown postgres: {} +
  exec setpriv --reuid postgres --regid postgres --init-groups "$0" "$@"
fi
if [[ ! -e $PGDATA/PG_VERSION ]]; then
  initdb --pwfile <(echo "$POSTGRES_PASSWORD")
  echo host all all all scram-sha-256 >>$PGDATA/pg_hba.conf
  pg_ctl start -o "-h ''"
  cat /docker-entrypoint-initdb.d/*.sql | psql -v ON_ERROR_STOP=1
  pg_ctl stop
  sync -f $PGDATA
fi
exec "$@" -h '*'
