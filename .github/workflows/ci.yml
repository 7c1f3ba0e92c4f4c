# Calls .ci/run on GitHub Actions. This workflow has not run there yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-26.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: mamba-org/setup-micromamba@v2
      - name: Allow the testnet's containers, as docs/testnet.md describes
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          sudo modprobe --all bridge br_netfilter veth overlay nf_tables nft_chain_nat
          sudo apt-get update
          sudo apt-get install --yes uidmap
      - run: rustup toolchain install
      - run: .ci/run
