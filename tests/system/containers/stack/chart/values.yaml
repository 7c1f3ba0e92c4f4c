clusterDomain: cluster.local
password: ""
databases:
  enabled: true
  # The namespace of a release that has them. Default: that of this release.
  namespace: ""
front:
  enabled: true
service:
  # For the Services of the databases.
  annotations: {}
