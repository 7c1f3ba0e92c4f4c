#!/usr/bin/env bash
# Builds everything that is released, for the architecture of this machine.
set -euo pipefail
umask 022
export LC_ALL=C

usage="usage: packaging/build.sh [--programs DIRECTORY] [--output DIRECTORY] [--fast]
  --programs  pack the three binaries in this directory, instead of building them
  --output    write the files there (default: target/dist)
  --fast      compress lightly"
fail() {
  echo "error: $1" >&2
  exit 1
}

here=$(cd "$(dirname "$0")" && pwd)
repository=$(dirname "$here")
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")
programs='' output=$target/dist gzip=(gzip -n -9) deb=(-Zxz)
while [ $# -gt 0 ]; do
  case $1 in
    --programs | --output)
      [ -n "${2:-}" ] || fail "$1 needs a directory"
      declare "${1#--}=$(realpath -m "$2")"
      shift
      ;;
    --fast) gzip=(gzip -n -1) deb=(-Zgzip -z1) ;;
    -h | --help) echo "$usage" && exit ;;
    *) fail "unknown argument $1"$'\n'"$usage" ;;
  esac
  shift
done
for need in dpkg-deb:dpkg strip:binutils objdump:binutils; do
  command -v "${need%:*}" >/dev/null || fail "${need%:*} is missing: install the package ${need#*:}"
done
command -v cargo >/dev/null || fail "cargo is missing: install Rust, which lists the linked crates"
case $(uname -m) in
  x86_64) architecture=amd64 ;;
  aarch64) architecture=arm64 ;;
  *) fail "this machine is $(uname -m): build on x86_64 or aarch64" ;;
esac

if [ -z "$programs" ]; then
  # Released binaries keep the source of entropy that .cargo/config.toml leaves out.
  export AWS_LC_SYS_NO_JITTER_ENTROPY=0
  (cd "$repository" && cargo build --locked --profile production --target-dir "$target" \
    --bin krake-node --bin krakectl --bin krake-testnet)
  programs=$target/production
fi
for name in krake-node krakectl krake-testnet; do
  [ -x "$programs/$name" ] || fail "$programs has no $name: build it, or leave out --programs"
done
version=$("$programs/krake-node" --version)
version=${version##* }
# With the time of the commit, the same programs give the same files.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$here" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

# The files appear in the output directory only when all of them are complete.
mkdir -p "$output"
work=$(mktemp -d "$output/.work.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir bin dist

documents=("$repository"/{{README,ARCHITECTURE,CONTRIBUTING,SECURITY}.md,docs,examples})

pack() {
  tar --create --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner \
    --owner=0 --group=0 "$@"
}
digest() { sha256sum "$1" | cut -c-64; }

# Prints a template of the directory debian/, filled in for the package $1.
fill() {
  local libc
  libc=$(objdump -p "bin/$1" | grep -o 'GLIBC_[0-9.]\+' | sort -V | tail -n 1)
  # In Debian's versions, only a tilde sorts a pre-release before its release.
  sed -e "s/@VERSION@/${version//-/\~}/; s/@ARCHITECTURE@/$architecture/; s/@LIBC@/${libc#*_}/" \
    -e "s/@PACKAGE@/$1/; s/@DATE@/$(date -uR -d "@$SOURCE_DATE_EPOCH")/" \
    -e "s/@SIZE@/$(du -sk --apparent-size "$1/usr" | cut -f1)/" "$here/debian/$2"
}

# Starts the tree of a Debian package with its binary, manual, licences and changelog.
begin_package() {
  local doc=$1/usr/share/doc/$1
  mkdir -p "$1"/{DEBIAN,usr/bin} "$doc"
  ln "bin/$1" "$1/usr/bin/"
  "bin/$1" man "$1/usr/share/man/man1" >/dev/null
  gzip -n -9 "$1"/usr/share/man/man1/*
  cp -r --no-preserve=mode "${documents[@]}" "$here/debian/copyright" notices "$doc"
  fill "$1" changelog | gzip -n -9 >"$doc/changelog.gz"
  install -D -m 644 "$here/debian/lintian-overrides" "$1/usr/share/lintian/overrides/$1"
}

end_package() {
  fill "$1" "$1.control" >"$1/DEBIAN/control"
  (cd "$1" && find usr -type f | sort | xargs md5sum >DEBIAN/md5sums)
  dpkg-deb --root-owner-group "${deb[@]}" --build "$1" dist >/dev/null
}

node_package() {
  begin_package krake-node
  install -D -m 644 -t krake-node/usr/lib/systemd/system "$here"/systemd/*
  install -D -m 644 -t krake-node/usr/share/krake "$here/node.toml" "$here"/monitoring/*
  for script in postinst prerm postrm; do
    install -m 755 "$here/debian/$script.sh" "krake-node/DEBIAN/$script"
  done
  end_package krake-node
}

client_package() {
  begin_package krakectl
  for file in bash-completion/completions/krakectl zsh/vendor-completions/_krakectl \
    fish/vendor_completions.d/krakectl.fish; do
    mkdir -p "krakectl/usr/share/${file%/*}"
    bin/krakectl completion "${file%%[-/]*}" >"krakectl/usr/share/$file"
  done
  end_package krakectl
}

archive() {
  local name=krake-$version-linux-$architecture
  mkdir "$name"
  ln bin/* "$name"
  cp -r --no-preserve=mode "$repository/LICENSE" "${documents[@]}" \
    "$here"/{node.toml,systemd,monitoring} notices "$name"
  pack "$name" | "${gzip[@]}" >"dist/$name.tar.gz"
}

# Moves a file among the blobs of the image, and prints the fields of its descriptor.
blob() {
  local hash size
  hash=$(digest "$1") size=$(stat -c %s "$1")
  mv "$1" "image/blobs/sha256/$hash"
  echo "\"mediaType\": \"application/vnd.oci.image.$2\", \"digest\": \"sha256:$hash\", \"size\": $size"
}

# An OCI image layout. With manifest.json, a Docker before version 25 loads it, too.
image() {
  local name=localhost/krake-node:$version layer config manifest
  "$here/image-root.sh" bin notices root
  mkdir -p image/blobs/sha256
  pack --file layer -C root --exclude=var/lib/krake --exclude=run/krake .
  pack --file own -C root --owner=65532 --group=65532 ./var/lib/krake ./run/krake
  tar --concatenate --file layer own
  cat >config <<END
{"architecture": "$architecture", "os": "linux",
 "created": "$(date -u -d "@$SOURCE_DATE_EPOCH" +%FT%TZ)",
 "config": {"User": "65532:65532", "Env": ["PATH=/usr/bin"], "Entrypoint": ["krake-node"], "Cmd": ["run"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(digest layer)"]}}
END
  "${gzip[@]}" layer
  cat >image/manifest.json <<END
[{"Config": "blobs/sha256/$(digest config)", "RepoTags": ["$name"],
  "Layers": ["blobs/sha256/$(digest layer.gz)"]}]
END
  layer=$(blob layer.gz layer.v1.tar+gzip)
  config=$(blob config config.v1+json)
  cat >manifest <<END
{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
 "config": {$config}, "layers": [{$layer}]}
END
  manifest=$(blob manifest manifest.v1+json)
  cat >image/index.json <<END
{"schemaVersion": 2, "manifests": [{$manifest,
  "annotations": {"io.containerd.image.name": "$name", "org.opencontainers.image.ref.name": "$name"}}]}
END
  echo '{"imageLayoutVersion": "1.0.0"}' >image/oci-layout
  pack --file "dist/krake-image-$version-$architecture.tar" -C image \
    oci-layout index.json manifest.json blobs
}

chart() {
  cp -r --dereference --no-preserve=mode "$here/chart" krake
  sed -i "s/^\(version\|appVersion\): .*/\1: $version/" krake/Chart.yaml
  pack krake | "${gzip[@]}" >"dist/krake-chart-$version.tgz"
}

for name in krake-node krakectl krake-testnet; do
  strip -o "bin/$name" "$programs/$name"
  chmod 755 "bin/$name"
done
"$here/notices.sh" notices
node_package
client_package
archive
image
chart
(cd dist && sha256sum krake* >SHA256SUMS)

# The manual's commands use patterns, which must not match the files of another version.
rm -f "$output"/{krake-node_*.deb,krakectl_*.deb,krake-*-linux-*.tar.gz,krake-image-*.tar,krake-chart-*.tgz}
mv dist/* "$output"
cd "$output"
echo "$output:"
cut -c67- SHA256SUMS | xargs du -h --apparent-size
