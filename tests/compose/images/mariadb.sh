#!/usr/bin/env bash
set -euo pipefail
if ((EUID == 0)); then
  install -d -o mysql /run/mysqld
  find /var/lib/mysql ! -user mysql -exec chown mysql: {} +
  exec setpriv --reuid mysql --regid mysql --init-groups "$0" "$@"
fi
if [[ ! -d /var/lib/mysql/mysql ]]; then
  mariadb-install-db --skip-test-db
  mariadbd --bootstrap <<END
flush privileges;
create database $MARIADB_DATABASE;
grant all on $MARIADB_DATABASE.* to '$MARIADB_USER'@'%' identified by '$(<"$MARIADB_PASSWORD_FILE")';
END
fi
exec "$@" --bind-address=0.0.0.0 --skip-name-resolve
