#!/usr/bin/env bash
# Fills the directory $1 with the licence notices of everything that the released binaries contain:
# the crates, Rust's standard library, the libraries of the dashboard, and foreign data.
set -euo pipefail
umask 022
export LC_ALL=C
output=$(realpath -m "${1:?usage: packaging/notices.sh DIRECTORY}")
cd "$(dirname "$0")/.."

version=0.9.3
tool=${XDG_CACHE_HOME:-$HOME/.cache}/krake/programs/cargo-about-$version
[ -x "$tool/bin/cargo-about" ] ||
  cargo install --locked --features cli --root "$tool" "cargo-about@$version"
cargo fetch --locked --quiet
# The template ends with the path of each crate's manifest.
notices=$("$tool/bin/cargo-about" generate --frozen --fail --workspace \
  --target "$(rustc --print host-tuple)" --config packaging/about.toml packaging/about.hbs)

# Prints the licences of the code that crates bundle, such as a C library.
bundled() {
  sed -n 's|^@\(/.*\)/Cargo.toml$|\1|p' <<<"$notices" | while read -r crate; do
    find "$crate" -mindepth 2 -type f -not -name '*.rs' -not -path '*/.github/*' \
      -regextype posix-extended -iregex '.*/(licen[cs]e|copying|copyright|notice)[^/]*' -printf '%P\n' |
      sort | while read -r file; do
      printf '== %s: %s\n\n%s\n\n' "${crate##*/}" "$file" "$(<"$crate/$file")"
    done
  done
}

rust=$(rustc --print sysroot)/share/doc/rust
install -D -m 644 "$rust/COPYRIGHT-library.html" "$output/rust.html"
install -m 644 -t "$output" "$rust"/licenses/{Apache-2.0,MIT}.txt
install -m 644 ui/dist/licenses.txt "$output/dashboard.txt"
grep -v '^@/' <<<"$notices" >"$output/crates.txt"
bundled >"$output/bundled.txt"
cat >"$output/data.txt" <<'END'
The largest city of each country is from GeoNames (https://www.geonames.org), under CC BY 4.0.
The schemas of the built-in kinds are copyright The Kubernetes Authors, under Apache-2.0.
END
