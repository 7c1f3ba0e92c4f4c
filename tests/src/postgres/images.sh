#!/bin/bash
# Builds archives of three images from Debian's packages: postgres.tar, redis.tar and clients.tar.
# Usage: images.sh PACKAGES OUT. A file that is not in the directory PACKAGES is the machine's own,
# because apt does not get what is installed.
set -euo pipefail
packages=$1 out=$2 root=$2/root
triple=$(uname -m)-linux-gnu
export LD_LIBRARY_PATH=$packages/usr/lib/$triple:$packages/lib/$triple

# Prints the path in an image of the first file that matches a pattern.
locate() {
  local found
  found=$(compgen -G "$packages$1" || compgen -G "$1") || { echo "$1 is missing" >&2; return 1; }
  found=${found%%$'\n'*}
  echo "${found#"$packages"}"
}

take() {
  for path; do
    mkdir -p "$root$(dirname "$path")"
    cp -RL "$(compgen -G "$packages$path" || echo "$path")" "$root$path"
  done
}

# Writes the archive of the image localhost/NAME:1, with these files, their libraries and a shell.
image() {
  local name=$1
  mkdir -p "$root"/{bin,etc,tmp,var/run/postgresql,usr/share/zoneinfo,"lib/$triple"}
  chmod 1777 "$root/tmp" "$root/var/run/postgresql"
  take "${@:2}"
  { find "$root" -type f \( -perm -u+x -o -name '*.so' \) -exec ldd {} + || true; } >"$out/needed"
  awk '$2 == "=>" {print $3}' "$out/needed" | sort -u | xargs cp -L -t "$root/lib/$triple"
  take "$(awk '$1 ~ /^\/.*\/ld-.*[^:]$/ {print $1; exit}' "$out/needed")"
  cp "$(compgen -G "$packages/bin/busybox" || echo "$packages/usr/bin/busybox")" "$root/bin/"
  for applet in $("$root/bin/busybox" --list); do
    [ "$applet" = busybox ] || ln -s busybox "$root/bin/$applet"
  done
  printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n' >"$root/etc/passwd"
  echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
  tar -C "$root" --owner=0 --group=0 --mode=go+rX -cf "$out/layer.tar" .
  cat >"$out/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=$postgres/bin:/usr/bin:/bin"], "StopSignal": "${stop:-SIGTERM}"},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$out/layer.tar" | cut -c-64)"]}}
END
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"localhost/$name:1\"],
    \"Layers\": [\"layer.tar\"]}]" >"$out/manifest.json"
  tar -C "$out" --remove-files -cf "$out/$name.tar" manifest.json config.json layer.tar
  rm -r "$root" "$out/needed"
}

postgres=$(locate '/usr/lib/postgresql/*/bin/initdb')
postgres=${postgres%/bin/initdb}
# After SIGTERM, PostgreSQL would wait for its clients. Its official image also uses SIGINT.
stop=SIGINT image postgres "$postgres"/bin/{postgres,initdb,pg_ctl,pg_isready,psql} \
  "$postgres"/lib/{amcheck,plpgsql,dict_snowball}.so \
  "/usr/share/postgresql/${postgres##*/}"
image redis /usr/bin/redis-{server,cli}
image clients "$postgres/bin/psql" /usr/bin/redis-cli
