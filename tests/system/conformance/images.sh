#!/bin/bash
# Writes stand-ins for the images of the tests to images.tar, and registries.yaml, which makes the
# tests use them. Usage: images.sh BUSYBOX_ARCHIVE AGNHOST
set -euo pipefail
mkdir -p root/usr/local/apache2/htdocs image
tar -xOf "$1" layer.tar | tar -C root --no-same-owner -xp
cp "$2" root/
echo 'root:x:0:0::/:/bin/sh' >root/etc/passwd
echo 'It works!' >root/usr/local/apache2/htdocs/index.html
tar -C root --owner=0 --group=0 --mode=go+rX -cf image/layer.tar .
digest=$(sha256sum <image/layer.tar | cut -c-64) entries=()

# image COMMAND NAME:TAG…: all images have the same layer.
image() {
  local config=${2%:*}.json tags
  cat >"image/$config" <<END
{"architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')", "os": "linux",
 "config": {$1, "Env": ["PATH=/bin:/"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$digest"]}}
END
  tags=$(printf '"localhost/%s",' "${@:2}")
  entries+=("{\"Config\": \"$config\", \"RepoTags\": [${tags%,}], \"Layers\": [\"layer.tar\"]}")
}

image '"Entrypoint": ["/agnhost"], "Cmd": ["pause"]' agnhost:2.56
image '"Cmd": ["sh"]' busybox:1.37.0-1
image '"Entrypoint": ["/agnhost", "pause"]' pause:3.10.1
image '"Cmd": ["sh", "-c", "trap exit TERM; httpd -f -h /usr/local/apache2/htdocs & wait"]' \
  httpd:2.4.{38,39}-4 nginx:1.{14,15}-4
(IFS=, && echo "[${entries[*]}]") >image/manifest.json
tar -C image -cf images.tar .
rm -r root image
printf '%s: localhost\n' promoterE2eRegistry gcRegistry >registries.yaml
