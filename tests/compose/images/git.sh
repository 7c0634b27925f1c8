#!/usr/bin/env bash
set -eo pipefail
git config --system core.fsync all
if [[ ! -e /srv/git/notes.git ]]; then
  git init --bare --initial-branch main /srv/git/notes.git
  # git syncs a new ref, and not the rename that gives it its name. A power cut would undo that on any disk.
  printf '#!/bin/sh\nsync refs/heads\n' | install /dev/stdin /srv/git/notes.git/hooks/reference-transaction
  chown -R www-data: /srv/git
  sync -f /srv/git
fi
a2enmod -q cgid dbd authn_dbd
# shellcheck source=/dev/null
. /etc/apache2/envvars
mkdir -p "$APACHE_RUN_DIR" "$APACHE_LOCK_DIR"
install -d -o www-data "$APACHE_RUN_DIR/socks"
ln -sf /dev/stderr "$APACHE_LOG_DIR/error.log"
rm -f "$APACHE_PID_FILE"
exec "$@"
