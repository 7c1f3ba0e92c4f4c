module krake.dev/kube-api/generate

go 1.27.0
