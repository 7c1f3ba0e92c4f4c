apiVersion: v2
name: krake
description: Makes this cluster a site of a Krake federation
type: application
kubeVersion: ">=1.26.0-0"
# packaging/build.sh writes the version of the binaries here.
version: 0.0.0
appVersion: 0.0.0
