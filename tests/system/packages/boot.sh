#!/bin/bash
# Boots the system in the current directory with systemd, and runs its /check.sh as a service. The
# system has a cgroup below that of the caller. Usage: boot.sh DIRECTORY_FOR_MNT
set -euo pipefail

if [ $$ = 1 ]; then
  mount --bind . .
  cd "$PWD"
  mount --bind "$1" mnt
  # systemd must not change the machine's devices or settings.
  mount -t tmpfs -o mode=755 tmpfs dev
  for device in null zero full random urandom tty; do
    touch dev/$device && mount --bind /dev/$device dev/$device
  done
  mkdir dev/pts && mount -t devpts devpts dev/pts && ln -s pts/ptmx dev
  mount -t proc proc proc
  mount --bind -o ro proc/sys proc/sys
  mount -t sysfs -o ro sysfs sys
  mount -t cgroup2 cgroup2 sys/fs/cgroup
  pivot_root . media
  umount --lazy /media
  exec env -i container=krake /lib/systemd/systemd --unit=check.service
fi

find usr/lib/systemd/system/{sysinit,sockets,timers}.target.wants -type l ! -name '*journald*' -delete
cat >etc/systemd/system/check.service <<END
[Unit]
SuccessAction=exit-force
FailureAction=exit-force
[Service]
Type=oneshot
TimeoutStartSec=150
ExecStart=/bin/bash -eux /check.sh
ExecStopPost=/bin/journalctl --no-pager --lines 60
StandardOutput=append:/check.log
END

cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
cgroup+=$(sed -n 's/^0:://p' /proc/self/cgroup)/krake-test-$$
mkdir "$cgroup"
trap 'find "$cgroup" -depth -type d -delete; cat check.log' EXIT
(
  echo 0 >"$cgroup/cgroup.procs"
  exec unshare --cgroup --mount --pid --uts --ipc --kill-child bash "$0" "$1"
)
