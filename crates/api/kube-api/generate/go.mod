module krake.dev/kube-api/generate

go 1.25.0
