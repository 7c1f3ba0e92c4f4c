#!/usr/bin/env bash
# Fills the directory $3 with the files of the container image: the binaries in the directory $1,
# their licence notices in $2, this machine's libraries, and Mozilla's root certificates. The image
# has no shell.
set -euo pipefail
umask 022
programs=$1 notices=$2 root=$3

# The machine's own bundle may also have certificates that its administrator has added.
certificates=/usr/share/ca-certificates/mozilla
if [ ! -d $certificates ]; then
  echo "error: $certificates is missing: install the package ca-certificates" >&2
  exit 1
fi
install -d "$root/etc/ssl/certs"
awk 1 $certificates/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
install -D -t "$root/usr/bin" "$programs"/{krake-node,krakectl}
libraries=$(ldd "$root"/usr/bin/* | grep -o '/[^ ]* (0x' | cut -d' ' -f1 | sort -u)
libc=$(grep '/libc\.so' <<<"$libraries")
# The image's loader knows none of the directories that this machine has added to its search.
for library in $libraries; do
  [[ ${library##*/} = lib* ]] && directory=${libc%/*} || directory=${library%/*}
  install -D -t "$root$directory" "$library"
done
install -D -m 644 "$(dirname "$0")/../LICENSE" "$root/usr/share/doc/krake/copyright"
install -D -m 644 -t "$root/usr/share/doc/krake/notices" "$notices"/*
for licence in /usr/share/doc/{libc6,libgcc-s1,ca-certificates}/copyright; do
  [ ! -e "$licence" ] || install -D -m 644 "$licence" "$root$licence"
done

install -d "$root/etc/krake"
install -d -m 700 "$root"/{var/lib,run}/krake
echo 'krake:x:65532:65532::/var/lib/krake:/sbin/nologin' >"$root/etc/passwd"
echo 'krake:x:65532:' >"$root/etc/group"
cat >"$root/etc/krake/node.toml" <<'END'
node.data_dir = "/var/lib/krake"
api.socket = "/run/krake/api.sock"
END
