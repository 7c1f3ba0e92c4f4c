#!/usr/bin/env bash
# Fills the directory $1 with the licence notices of everything that the released binaries contain:
# the crates, Rust's standard library, the libraries of the dashboard, and foreign data.
set -euo pipefail
umask 022
export LC_ALL=C
output=$(realpath -m "${1:?usage: packaging/notices.sh DIRECTORY}")
cd "$(dirname "$0")/.."

fail() {
  echo "error: $1" >&2
  exit 1
}

# Prints NAME vVERSION|LICENCE|REPOSITORY for each foreign crate. Macros and build scripts are not
# linked, and Cargo prints the workspace's own crates with their paths.
linked() {
  cargo tree --locked --color never --package krake-node --package krake-cli \
    --package krake-testnet --edges normal,no-proc-macro --prefix none --format '{p}|{l}|{r}' |
    sed -e 's/ (\*)$//' -e '/^[^|]* (\//d' -e '/^$/d' | sort -u
}

directories() {
  cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" |
    grep -o '"manifest_path":"[^"]*"' | cut -d '"' -f 4 | sed 's|/Cargo.toml$||'
}

# The search is recursive, because a crate can bundle a C library that has its own licence.
licence_files() {
  find "$1" -name .github -prune -o -type f -regextype posix-extended \
    -iregex '.*/((un)?licen[cs]e|copying|copyright|notice)[^/]*' -not -name '*.rs' -printf '%P\n' |
    sort
}

# For a crate that is published without a licence file, prints the authors and the copyright lines
# of its sources, and names a standard text.
without_files() {
  local crate=$1 licence=$2 directory=$3
  sed -n '/^authors = /,/^[a-z]/{/^authors = \|^ /p}' "$directory/Cargo.toml" |
    sed -n 's/^[^"]*"\(.*\)".*/Author: \1/p'
  find "$directory" -type f \( -name '*.rs' -o -name '*.[ch]' \) -exec \
    sed -n '1,40s/^[/* !]*\(Copyright .*\)/\1/p' {} + | sort -u
  case $licence in
    *' AND '*) fail "$crate has several licences and no licence file: add it to $0" ;;
    *Apache-2.0*) echo "See Apache-2.0.txt in this directory." ;;
    MIT) echo "See MIT.txt in this directory." ;;
    *MPL-2.0*) echo "See MPL-2.0.txt in this directory. The repository has the unchanged source." ;;
    *) fail "$crate has no licence file: add the text of $licence to $0" ;;
  esac
}

crates() {
  local all list crate licence repository directory files file hash
  local -A first
  all=$(directories)
  list=$(linked)
  echo "The binaries of Krake contain these crates, without changes."
  while IFS='|' read -r crate licence repository; do
    directory=$(grep -m 1 "/${crate/ v/-}\$" <<<"$all") || fail "Cargo has no source of $crate"
    printf '\n== %s\n\nLicence: %s\n' "$crate" "$licence"
    [ -z "$repository" ] || echo "Repository: $repository"
    files=$(licence_files "$directory")
    if [ -z "$files" ]; then
      without_files "$crate" "$licence" "$directory"
      continue
    fi
    while read -r file; do
      hash=$(sha256sum <"$directory/$file")
      if [ -n "${first[$hash]:-}" ]; then
        printf '\n-- %s: the same as %s\n' "$file" "${first[$hash]}"
      else
        first[$hash]="$file of $crate"
        printf '\n-- %s\n\n%s\n' "$file" "$(<"$directory/$file")"
      fi
    done <<<"$files"
  done <<<"$list"
}

rust=$(rustc --print sysroot)/share/doc/rust
install -D -m 644 "$rust/COPYRIGHT-library.html" "$output/rust.html"
install -m 644 -t "$output" "$rust"/licenses/{Apache-2.0,MIT}.txt
install -m 644 /usr/share/common-licenses/MPL-2.0 "$output/MPL-2.0.txt"
install -m 644 ui/dist/licenses.txt "$output/dashboard.txt"
crates >"$output/crates.txt"
cat >"$output/data.txt" <<'END'
The largest city of each country is from GeoNames (https://www.geonames.org), under CC BY 4.0.
The schemas of the built-in kinds are copyright The Kubernetes Authors, under Apache-2.0.
END
