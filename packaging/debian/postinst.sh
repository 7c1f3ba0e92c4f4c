#!/bin/sh
# Creates the user and its directories, and restarts the services that run. It starts no others.
set -e
[ "$1" = configure ] || exit 0

getent passwd krake >/dev/null ||
  useradd --system --user-group --home-dir /var/lib/krake --shell /usr/sbin/nologin krake
[ -e /var/lib/krake ] || install -d -o krake -g "$(id -g krake)" -m 700 /var/lib/krake
[ -e /etc/krake ] || install -d /etc/krake
# It is not a conffile: dpkg would ask at upgrades about the file that `krake-node setup` wrote.
if [ ! -e /etc/krake/node.toml ] && [ ! -L /etc/krake/node.toml ]; then
  install -m 644 /usr/share/krake/node.toml /etc/krake/node.toml
  echo "next: sudo krake-node setup"
fi

for unit in krake-node.service krake-gateway.service; do
  # The operator's unit stays, because it may allow something that the package's unit forbids.
  if [ -f /etc/systemd/system/$unit ] && [ ! -L /etc/systemd/system/$unit ]; then
    echo "/etc/systemd/system/$unit overrides the hardened unit of this package. To use that one:"
    echo "  sudo mv /etc/systemd/system/$unit /etc/krake/$unit.old"
    echo "  sudo systemctl reenable $unit && sudo systemctl restart $unit"
  fi
done

if [ ! -d /run/systemd/system ]; then
  echo "systemd is not running: if a node or a gateway runs here, restart it yourself"
  exit 0
fi
systemctl daemon-reload || true

# Restarts a running gateway without closing its ports, if the host's policy allows restarts.
hand_over() {
  [ "$1" = krake-gateway.service ] && systemctl is-active --quiet "$1" &&
    { [ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d "$1" try-restart; } || return 1
  krake-node gateway --restart 2>&1 && return
  # With this exit code no new gateway can start, so a plain restart would close all ports.
  if [ $? = 9 ]; then
    echo "$1 still runs its old version: fix the cause, then run 'krake-node gateway --restart'" >&2
    return 0
  fi
  echo "restarting $1 with systemctl instead" && false
}

# One after the other, so that the new gateway gets its routes at once.
for unit in krake-node.service krake-gateway.service; do
  hand_over $unit || deb-systemd-invoke try-restart $unit ||
    echo "$unit did not start again; 'journalctl -u $unit' says why" >&2
done
