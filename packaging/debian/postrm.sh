#!/bin/sh
# Only a purge deletes configuration and data. The user stays, because it may own backups.
set -e
case $1 in
  remove)
    echo "/etc/krake and /var/lib/krake are kept; 'apt purge krake-node' deletes them"
    ;;
  purge)
    rm -f /etc/systemd/system/multi-user.target.wants/krake-node.service \
      /etc/systemd/system/multi-user.target.wants/krake-gateway.service \
      /etc/systemd/system/timers.target.wants/krake-backup.timer \
      /var/lib/systemd/timers/stamp-krake-backup.timer
    [ ! -d /var/backups/krake ] || echo "the backups in /var/backups/krake are kept"
    for directory in /etc/krake /var/lib/krake; do
      # A mount point cannot be removed, so it is only emptied.
      [ ! -d $directory ] || find $directory/ -xdev -mindepth 1 -delete
      rmdir $directory 2>/dev/null || true
    done
    ;;
  *) exit 0 ;;
esac
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
