#!/usr/bin/env bash
# Boots a real Debian guest with the guestinfo that the vSphere driver has written, and checks its
# readiness and its firewall. Usage: run.sh [DIRECTORY with Krake's programs]
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
script=$(realpath "$0") address=10.78.0.2

say() { printf '%4d s  %s\n' "$SECONDS" "$1"; }
fail() {
  echo "error: $1" >&2
  exit 1
}

# Writes the files kernel, initrd and disk into the current directory. The image has no recommended
# packages, so that the firewall cannot depend on one unnoticed.
build_image() {
  apt-config dump Acquire::{http,https,Check-Valid-Until,Check-Date} >apt.conf
  mkdir root
  timeout 1800 mmdebstrap --quiet --variant=apt --architectures=amd64 --aptopt="$PWD/apt.conf" \
    --include=linux-image-cloud-amd64,systemd-sysv,udev,ifupdown,nftables,cloud-init bookworm |
    tar -xp -C root --no-same-owner --exclude='./dev/*'
  rm -f root/etc/{resolv.conf,hostname,apt/apt.conf.d/99mmdebstrap}
  cat >root/etc/cloud/cloud.cfg.d/99-guest.cfg <<'END'
# Other datasources would ask metadata addresses.
datasource_list: [VMware]
# Other modules are slow without KVM, or need more packages.
cloud_init_modules: [write-files, set_hostname]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts-vendor, scripts-user, final-message]
END
  cat >root/usr/bin/vmware-rpctool <<'END'
#!/bin/sh
# This stand-in for VMware Tools reads the second disk, which the host changes while the guest runs.
case $1 in info-set*) exit ;; esac
dd if=/dev/vdb iflag=direct bs=64K status=none | sed -n "s/^${1#info-get } //p" | grep . && exit
echo 'No value found' >&2
exit 1
END
  chmod +x root/usr/bin/vmware-rpctool
  cp root/boot/vmlinuz-* kernel
  cp root/boot/initrd.img-* initrd
  unshare --map-root-user mke2fs -q -t ext4 -d root disk 1G >/dev/null
  rm -rf root apt.conf
}

testnet() { timeout 600 "$programs/krake-testnet" --dir "$work/net" "$@"; }
krakectl() { timeout 60 "$programs/krakectl" --config "$work/net/krakectl.toml" "$@"; }
clean_up() {
  local status=$?
  jobs -p | xargs -r kill 2>/dev/null || true
  wait
  if [ $status != 0 ]; then
    tail -n 30 "$work"/*.log >&2 || true
    [ ! -e "$work/machine.yaml" ] || krakectl describe app guest >&2 || true
  fi
  [ ! -d "$work/net" ] || testnet down --purge >/dev/null 2>&1 || true
  rm -rf "$work"
}
work=$(mktemp -d)
trap clean_up EXIT

# The first part needs the network. It then starts the script again in a namespace without routes.
if [ "${1:-}" != --inside ]; then
  missing=()
  for package in qemu-system-x86 mmdebstrap uidmap e2fsprogs dnsmasq-base iproute2 curl jq; do
    [ "$(dpkg-query -Wf '${db:Status-Status}' $package 2>&1)" = installed ] || missing+=("$package")
  done
  [ ${#missing[@]} = 0 ] || fail "install these Debian packages: ${missing[*]}"
  if [ $# = 0 ]; then
    cd "$(dirname "$script")/../.."
    cargo build --locked --bin krake-node --bin krakectl --bin krake-testnet
  fi
  programs=$(realpath "${1:-${CARGO_TARGET_DIR:-target}/debug}")
  say 'starting a testnet once, so that it builds the simulator of vSphere'
  testnet up --mixed --sites 2 --no-gateways --detach >"$work/testnet.log" 2>&1
  testnet down --purge >/dev/null 2>&1
  image=${XDG_CACHE_HOME:-$HOME/.cache}/krake/guest-
  image+=$(declare -f build_image | sha256sum | cut -c-12)
  if [ ! -d "$image" ]; then
    say "building the image in $image"
    mkdir -p "$work/image" "$(dirname "$image")"
    cd "$work/image"
    build_image
    cd /
    rm -rf "$image.new"
    mv -T "$work/image" "$image.new"
    mv -T "$image.new" "$image"
  fi
  rm -r "$work"
  exec unshare --map-root-user --net bash "$script" --inside "$programs" "$image" $SECONDS
fi
programs=$2 image=$3 SECONDS=$4
cd "$work"

# Usage: await SECONDS STATE COMMAND...
await() {
  local end=$((SECONDS + $1))
  until "${@:3}"; do
    [ "$SECONDS" -lt $end ] || fail "expected within $1 s: $2"
    [ -z "${qemu:-}" ] || kill -0 "$qemu" 2>/dev/null || fail 'the guest has stopped or restarted'
    sleep 1
  done
  say "$2"
}
status_has() { krakectl get app guest -o json | jq -e ".status | $1" >/dev/null; }
# curl exits with 0 if the port answers, with 7 if it refuses, and with 28 if packets are dropped.
port_gives() {
  local status=0
  curl -sf --noproxy '*' -m 5 -o /dev/null "http://$address:$1" || status=$?
  [ $status = "$2" ]
}
simulator() {
  curl -sSf --noproxy '*' -m 30 --cacert "$site/cluster/cert.pem" "$url/testnet/$1" "${@:2}"
}

# Copies the guestinfo to the guest's second disk, if the machine is on and has these ports.
copy_guestinfo() {
  simulator inventory | jq -er --arg ports "$1" '.machines[]
    | select(.power == "poweredOn" and .["guestinfo.krake.ports"] == $ports)
    | to_entries[] | select(.key | startswith("guestinfo.")) | "\(.key) \(.value)"' >lines &&
    write_guestinfo
}
write_guestinfo() { dd if=lines of=guestinfo bs=64K conv=sync,notrunc status=none; }

apply() {
  cat >machine.yaml <<END
apiVersion: krake.dev/v1
kind: VirtualMachine
metadata: {name: guest}
spec:
  cpu: 1
  memory: 512Mi
  disk: 1Gi
  image: debian-12
  ports: [$1]
  userData: |
    #cloud-config
    # krake-testnet: silent
    write_files:
      - path: /root/serve
        content: |
          python3 -m http.server -d /srv 9090 &
          until (: </dev/tcp/127.0.0.1/9090) 2>/dev/null; do sleep 1; done
          echo "\$(hostname) listens at 9090"
          until vmware-rpctool 'info-get guestinfo.test.serve' 2>/dev/null; do sleep 1; done
          python3 -m http.server -d /srv 8080
    runcmd:
      - systemd-run -p StandardOutput=journal+console bash /root/serve
END
  krakectl apply --name guest -f machine.yaml >/dev/null
}

ip link set lo up
ip tuntap add tap0 mode tap
ip address add 10.78.0.1/24 dev tap0
ip link set tap0 up
# The guest gets neither a router nor a name server.
dnsmasq --no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --dhcp-option=3 \
  --dhcp-range=$address,$address >dhcp.log 2>&1 &

say 'starting the testnet'
site=$(testnet up --mixed --sites 2 --detach -o json 2>testnet.log |
  jq -r '.dir + "/sites/" + (.sites[] | select(.technology == "vsphere").name)')
url=$(sed -n 's/^url = "\(https:.*\)"$/\1/p' "$site/node.toml")
apply 8080
await 60 'the driver has powered the machine on' copy_guestinfo tcp/8080
simulator "machine?guest.ipAddress=$address" -X POST

say 'booting the guest'
# The datasource reads guestinfo only if the product's name contains "VMware".
TMPDIR=$work qemu-system-x86_64 -accel tcg -smp 1 -m 512 -nodefaults -display none -no-reboot \
  -smbios 'type=1,product=VMware stand-in' -serial file:console.log -device virtio-rng-pci \
  -kernel "$image/kernel" -initrd "$image/initrd" \
  -append 'root=/dev/vda rw console=ttyS0 quiet panic=-1 systemd.mask=serial-getty@ttyS0.service' \
  -drive "file=$image/disk,format=raw,if=virtio,snapshot=on" \
  -drive file=guestinfo,format=raw,if=virtio,readonly=on \
  -nic tap,ifname=tap0,script=no,downscript=no,model=virtio-net-pci >qemu.log 2>&1 &
qemu=$!
await 900 'cloud-init has finished with the VMware datasource' \
  grep -qs 'finished at .* DataSourceVMware' console.log
await 120 'the user data has run: 9090 listens inside' grep -q 'guest-0 listens at 9090' console.log
await 30 '8080 passes the firewall, but has no server' port_gives 8080 7
port_gives 9090 28 || fail 'the firewall of the vendor data does not close 9090'
say 'the firewall of the vendor data closes 9090'
await 60 'the application is not Running, and its status names the port' \
  status_has '.phase != "Running" and (tostring | contains("does not answer at port 8080 yet"))'

echo 'guestinfo.test.serve now' >>lines
write_guestinfo
await 120 '8080 answers' port_gives 8080 0
await 60 'the application is Running' status_has '.phase == "Running"'

port_gives 9090 28 || fail '9090 has opened too early'
apply '8080, 9090'
await 60 'the driver has changed the ports' copy_guestinfo tcp/8080,tcp/9090
await 60 '9090 answers, without a restart' port_gives 9090 0
say 'passed'
