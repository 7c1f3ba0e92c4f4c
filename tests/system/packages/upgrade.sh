#!/bin/bash
# Sets a site up under systemd, upgrades its packages, and restarts its gateway.
set -euo pipefail
main() { systemctl show --value --property MainPID krake-gateway; }
restarts() { systemctl show --value --property NRestarts krake-gateway; }
listens() { (: </dev/tcp/127.0.0.1/8080) 2>/dev/null; }
soon() { until "$@"; do sleep 0.1; done; }
is_gone() { ! kill -0 "$1" 2>/dev/null; }
has_replaced() { [ "$(main)" != "$1" ] && [ "$(main)" != 0 ]; }
begin_request() { exec 3<>/dev/tcp/127.0.0.1/8080 && printf 'GET / HTTP/1.1\r\n' >&3; }

dpkg --install /mnt/*.deb
krake-node setup --found test --name oslo --address 127.0.0.1 --backend none --yes
printf '%s\n' '[gateway]' 'zone = "apps.test"' 'http = ["127.0.0.1:8080"]' >>/etc/krake/node.toml
systemctl start krake-gateway
krakectl get site oslo
soon listens

first=$(main)
dpkg --install /mnt/*.deb | grep 'the new gateway has taken over the ports'
has_replaced "$first"
soon is_gone "$first"

# The working gateway stays if its successor cannot read a file that root can read.
working=$(main)
cp -p /etc/krake/node.toml /tmp/node.toml
chown root:root /etc/krake/node.toml && chmod 600 /etc/krake/node.toml
dpkg --install /mnt/*.deb 2>&1 | grep 'krake-gateway.service still runs its old version'
[ "$(main)" = "$working" ]
listens
cp -p /tmp/node.toml /etc/krake/node.toml
systemctl restart krake-node

# A request that has begun at the old process gets its answer.
second=$(main)
begin_request
krake-node gateway --restart | grep "process $second serves its open connections"
has_replaced "$second"
printf 'Host: nothing.test\r\n\r\n' >&3
grep '^HTTP/1.1 ' <&3
exec 3<&-
soon is_gone "$second"
listens
[ "$(restarts)" = 0 ]

# systemd supervises the successor.
third=$(main)
kill -KILL "$third"
soon has_replaced "$third"
soon listens
[ "$(restarts)" = 1 ]

# A stop also ends a process that only serves its open connections.
fourth=$(main)
begin_request
krake-node gateway --restart
systemctl stop krake-gateway
is_gone "$fourth"
[ "$(systemctl show --value --property Result krake-gateway)" = success ]
krakectl get site oslo
