- api: kubernetes
  kind: Application
  metadata:
    created: '2025-03-04T09:12:31.482113+00:00'
    deleted: null
    finalizers:
    - kubernetes_resources_deletion
    inherit_labels: false
    labels:
      team: bakery
    modified: '2025-03-04T09:12:31.482113+00:00'
    name: Till_1
    namespace: system:admin
    owners:
    - api: kubernetes
      kind: Cluster
      name: old
      namespace: system:admin
    uid: 0d5f4b0c-6f0e-4d0a-9c55-3a1f5a1f2b7e
  spec:
    auto_cluster_create: false
    backoff: 1
    backoff_delay: 1
    backoff_limit: -1
    constraints:
      cluster:
        custom_resources: []
        labels:
        - location is not XX
        metrics: null
      migration: true
    csar: null
    hooks:
    - complete
    manifest:
    - apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: till
        namespace: secondary
      spec:
        replicas: 1
        selector:
          matchLabels:
            app: till
        template:
          metadata:
            labels:
              app: till
          spec:
            containers:
            - env:
              - name: BUILD
                value: 1234e56
              - name: POSTCODE
                value: 01099
              image: till:1
              name: till
    observer_schema:
    - apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: till
      spec:
        selector:
          matchLabels:
            app: null
        template:
          metadata:
            labels:
              app: null
          spec:
            containers:
            - image: null
              name: null
            - observer_schema_list_max_length: 1
              observer_schema_list_min_length: 1
    shutdown_failure_strategy: null
    shutdown_grace_time: null
    shutdown_retry_count: null
    storage_migration: none
    tosca: {}
  status:
    complete_token: only-for-the-old-api
    last_applied_manifest: []
    reason: null
    services: {}
    state: RUNNING
