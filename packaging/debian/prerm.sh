#!/bin/sh
# Stops the services before a removal. During an upgrade they run until the new files are in place.
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
  deb-systemd-invoke stop krake-backup.timer krake-backup.service \
    krake-node.service krake-gateway.service
fi
