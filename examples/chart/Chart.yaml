# An ordinary Helm chart, with hooks, a test and a Role. Its image is the one that the clusters of
# `krake-testnet up --kube containers` have. Other testnets simulate its pods.
#
#   helm install web examples/chart -n web --create-namespace --wait
apiVersion: v2
name: web
description: A web server that greets, and names its site
version: 1.0.0
