#!/usr/bin/env bash
# Starts a cluster, and prints the pid of its first process. It runs in the network of the host, in
# a new mount namespace. The arguments are the directories that the cluster needs.
set -euo pipefail

# The cluster's root may not be allowed to reach the directories by their paths, so they are mounted
# in /run. They are opened first, because they may be in /run themselves.
exec 3<"$1" 4<"$2" 5<"$3" 6<"$4" 7<"$5" 8<"${6:-$5}"
mount -t tmpfs tmpfs /run
descriptor=3
for name in site kubernetes runtime plugins krake ${6:+firewall}; do
  mkdir "/run/$name"
  mount --no-canonicalize --bind "/proc/self/fd/$descriptor" "/run/$name"
  descriptor=$((descriptor + 1))
done
exec 3<&- 4<&- 5<&- 6<&- 7<&- 8<&-
cd /run/site

# The machine's root becomes the root of the user namespace only now. Other users are there already.
enter=()
[ "/proc/$HOLDER/ns/user" -ef /proc/self/ns/user ] || enter=(nsenter --user --target "$HOLDER")
# The first child after unshare is the first process of the new process namespace.
exec "${enter[@]}" unshare --mount --pid --uts --ipc \
  sh -c 'setsid bash cluster.sh >>logs/cluster.log 2>&1 & echo $!'
