#!/usr/bin/env bash
set -eo pipefail
if [[ ! -e /data/LocalSettings.php ]]; then
  php /usr/share/mediawiki/maintenance/run.php install --confpath /data --scriptpath /mediawiki --server "$WIKI_SERVER" \
    --dbserver "$WIKI_DB_HOST" --dbname wiki --dbuser wiki --dbpassfile "$WIKI_DB_PASSWORD_FILE" --passfile "$WIKI_DB_PASSWORD_FILE" Birds admin
  echo "require '/etc/mediawiki/extra.php';" >>/data/LocalSettings.php
  sync -f /data
fi
ln -sf /data/LocalSettings.php /etc/mediawiki/LocalSettings.php
# shellcheck source=/dev/null
. /etc/apache2/envvars
mkdir -p "$APACHE_RUN_DIR" "$APACHE_LOCK_DIR"
ln -sf /dev/stderr "$APACHE_LOG_DIR/error.log"
ln -sf /dev/stdout "$APACHE_LOG_DIR/access.log"
rm -f "$APACHE_PID_FILE"
exec "$@"
