#!/bin/bash
# Builds the tests and agnhost in the directory of their Go module. Usage: build.sh GO
set -euo pipefail
export CGO_ENABLED=0 GOWORK=off GOFLAGS='-mod=readonly -buildvcs=false'
# Without optimisation, the build takes much less time.
quick=(-gcflags='all=-N -l' -ldflags='-s -w')
"$1" test -c -vet=off "${quick[@]}" -o conformance.test .
"$1" build "${quick[@]}" -o agnhost k8s.io/kubernetes/test/images/agnhost
