# shellcheck shell=bash
# The steps of .ci/run and .ci/full. Both source this file in the root of the repository.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/krake/ci
export CI=true CARGO_TERM_COLOR=never CARGO_TARGET_DIR=$cache/target
export RUSTDOCFLAGS="-D warnings"
summary=() failures=0

fetch() {
  micromamba create --yes --quiet --override-channels --channel conda-forge \
    --prefix "$cache/$1" "$2"
}

need() {
  PATH=$PATH:$cache/$1/bin
  command -v "$1" >/dev/null || fetch "$1" "${2:-$1}"
}

# enter SCRIPT ARGUMENT…: all clones share one build, one run at a time. Cargo goes by the times of
# files, so a run works in a copy in which only changed files get a new time.
enter() {
  mkdir -p "$cache"
  if [ -z "${KRAKE_CI_LOCKED:-}" ]; then
    flock --nonblock "$cache/lock" true || echo "waiting for another run, which holds $cache/lock"
    KRAKE_CI_LOCKED=1 exec flock --close "$cache/lock" bash "$@"
  fi
  need rsync
  rsync --recursive --links --perms --checksum --delete --force --filter=':- .gitignore' \
    ./ "$cache/source"
  cd "$cache/source" || exit
}

# The names of all suites. Each [[test]] named system-NAME is one.
suites() {
  printf '%s\n' lints docs workspace seeds bench
  git grep --untracked -h '^name = "system-' -- '*Cargo.toml' | cut -d '"' -f 2 | cut -d - -f 2- |
    sort
}

# step NAME COMMAND…: runs a command, and records its result and time. A failure does not end the
# run. Never call it in a condition: Bash would then ignore failures inside the command.
step() {
  local begun=$SECONDS result=passed
  echo "== $1"
  set +e
  (
    set -e
    "${@:2}"
  )
  local status=$?
  set -e
  [ "$status" = 0 ] || result=FAILED failures=$((failures + 1))
  summary+=("$(printf '%-6s %5d s  %s' "$result" $((SECONDS - begun)) "$1")")
  echo "== ${summary[-1]}"
}

finish() {
  echo "== summary"
  printf '%s\n' "${summary[@]}"
  printf 'total  %5d s\n' "$SECONDS"
  exit $((failures > 0))
}

lint_scripts() {
  need shellcheck
  need ruff
  need mypy
  need go go-nocgo
  need mvn maven
  git ls-files -z '*.sh' .ci | xargs -0 shellcheck
  local python=(testnet/src/openstack tests/system/workflows)
  ruff check --no-cache --isolated --select E,F --line-length 100 "${python[@]}"
  mypy --cache-dir "$cache/mypy-cache" --disallow-untyped-defs --ignore-missing-imports \
    --disable-error-code import-untyped "${python[@]}"
  mvn --batch-mode --no-transfer-progress --file tests/system/java checkstyle:check
  # The modules of the conformance tests and the operators would compile most of Kubernetes.
  for module in testnet/{firewall,vsphere} tests/system/{data/storage,https/programs} \
    crates/api/kube-api/generate; do
    CGO_ENABLED=0 go -C "$module" vet -trimpath .
  done
}

lint_dashboard() {
  node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' 2>/dev/null || {
    [ -x "$cache/node/bin/node" ] || fetch node 'nodejs>=26'
    PATH=$cache/node/bin:$PATH
  }
  cd ui || exit
  npm ci --ignore-scripts --no-audit --no-fund --prefer-offline
  npm run check
  npm test
  npm run build -- --outDir node_modules/.built --emptyOutDir
  diff --recursive --brief dist node_modules/.built ||
    { echo "ui/dist does not match its sources: run 'npm run build' in ui/" && exit 1; }
}

# mdBook exits with 0 after a warning, so any line of its log at that level is a failure.
lint_book() {
  need mdbook 'mdbook=0.5'
  need python3 python
  local log
  if ! log=$(MDBOOK_LOG=warn mdbook build --dest-dir "$cache/book" 2>&1) || [ -n "$log" ]; then
    echo "$log" && exit 1
  fi
}

lint_dependencies() {
  need cargo-deny 'cargo-deny=0.19'
  cargo deny --locked check licenses bans sources
}

lint_rust() {
  cargo clippy --workspace --all-features --all-targets --locked -- -D warnings
  cargo clippy --workspace --all-features --test 'system-*' --locked -- -D warnings
}

lints() {
  step format cargo fmt --all --check
  step "licences and sources of crates" lint_dependencies
  step "shell, Python, Java and Go" lint_scripts
  step "the dashboard's sources" lint_dashboard
  step "the manual as a book" lint_book
  step "clippy, with all suites and benchmarks" lint_rust
}

# build SUITE…: builds the README's tests and these system tests.
build() {
  cargo test --workspace --locked --no-run --quiet
  cargo test "${@/#/--test=system-}" --locked --no-run --quiet
}

# Runs tests that must need no binaries but ours.
self_contained() {
  scratch=$(mktemp -d)
  trap 'rm -rf "$scratch"' EXIT
  XDG_CACHE_HOME=$scratch "$@"
  if [ -e "$scratch/krake/programs" ]; then
    echo "a test needs another binary; move it to another suite: $(ls "$scratch/krake/programs")"
    exit 1
  fi
}

# system NAME [FILTER…]: runs a system suite, or those of its tests that match. A filter that matches
# no test is an error.
system() {
  local test=(cargo test --locked --test "system-$1" --) listed filter
  listed=$("${test[@]}" --list)
  for filter in "${@:2}"; do
    grep -qFe "$filter" <<<"$listed" || { echo "no test of $1 matches $filter" && exit 1; }
  done
  # Two tests with real clusters keep two cores busy. More, or two suites at once, would hardly end
  # sooner, and their servers would not answer in time.
  RUST_TEST_THREADS=${threads:-2} "${test[@]}" "${@:2}"
}

# federations [FILTER…]: with more than three at once, they would miss the times that tests expect.
federations() {
  threads=3 self_contained system federations "$@"
}

# The README's tests run each simulation with few seeds.
all_seeds() {
  KRAKE_SEEDS=0..200 cargo test --locked -p krake-owner --test simulation
  KRAKE_SEEDS=20 cargo test --locked -p krake-placement --test federation
  cargo run --locked --bin krake-sim
}

suite() {
  case $1 in
    lints) lints ;;
    docs) step docs cargo doc --workspace --all-features --no-deps --locked ;;
    workspace) step workspace self_contained cargo test --workspace --locked --no-fail-fast ;;
    seeds) step seeds all_seeds ;;
    bench) step bench cargo test --locked -p krake-tests --features bench --bin krake-bench ;;
    federations) step federations federations ;;
    *) step "$*" system "$@" ;;
  esac
}
