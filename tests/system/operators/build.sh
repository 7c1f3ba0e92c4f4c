#!/bin/bash
# Builds the operators in the directory of their Go module, and copies the manifests of their kinds
# and webhooks there. Usage: build.sh GO
set -euo pipefail
export CGO_ENABLED=0 GOWORK=off GOFLAGS='-mod=readonly -buildvcs=false'
# Without optimisation, the build takes much less time.
nice "$1" build -gcflags='all=-N -l' -ldflags='-s -w' -o operators .

jobset=$("$1" list -m -f '{{.Dir}}' sigs.k8s.io/jobset)/config/components
ray=$("$1" list -m -f '{{.Dir}}' github.com/ray-project/kuberay/ray-operator)/config
training=$("$1" list -m -f '{{.Dir}}' github.com/kubeflow/training-operator)/manifests/base
mkdir kinds webhooks
cp "$jobset"/crd/bases/*_jobsets.yaml "$ray"/crd/bases/*_ray{clusters,jobs}.yaml \
  "$training"/crds/*_pytorchjobs.yaml kinds
cp "$jobset/webhook/manifests.yaml" webhooks/jobset.yaml
cp "$training/webhook/manifests.yaml" webhooks/training.yaml
