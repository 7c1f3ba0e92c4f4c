# Prometheus rules for Krake's nodes. The manual's page alerts.md says what to do for each alert.
groups:
  - name: krake
    rules:
      - alert: KrakeNodeDown
        expr: up{job="krake"} == 0 or absent(up{job="krake"})
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The node does not answer"}
      - alert: KrakeClusterDown
        expr: krake_cluster_up == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The node cannot use its cluster"}
      - alert: KrakeDiskFull
        expr: krake_disk_full == 1
        labels: {severity: critical}
        annotations: {summary: "The disk is full, and the node is read-only"}
      - alert: KrakeDiskHangs
        expr: krake_consensus_round_age_seconds > 10
        labels: {severity: critical}
        annotations: {summary: "A write to the catalog hangs"}
      - alert: KrakeDiskSlow
        expr: krake_disk_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The disk of the catalog is slow"}
      - alert: KrakeWritesSlow
        expr: histogram_quantile(0.99, rate(krake_consensus_write_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Some writes to the catalog are slow"}
      - alert: KrakeGroupsWithoutLeader
        expr: krake_groups_without_leader > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Groups of the catalog have no leader"}
      - alert: KrakeCatalogOld
        expr: krake_catalog_age_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The node's copy of the catalog is old"}
      - alert: KrakeSitesSilent
        expr: krake_peers_silent > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The node does not hear some sites"}
      - alert: KrakeReplicaBehind
        expr: krake_consensus_replica_lag_entries > 10000
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "A site's replica does not keep up"}
      - alert: KrakeCatalogNearlyFull
        expr: krake_catalog_bytes > 9e8
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The catalog is near its limit"}
      - alert: KrakeGroupNearlyFull
        expr: krake_catalog_group_bytes > 45e6
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "A group of the catalog is near its limit"}
      - alert: KrakeRequestsRefused
        expr: rate(krake_http_requests_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The node is at its limit of requests"}
      - alert: KrakeConnectionsRefused
        expr: rate(krake_http_connections_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The node is at its limit of connections"}
      - alert: KrakeFramesDropped
        expr: rate(krake_frames_dropped_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Messages of the catalog are dropped"}
      - alert: KrakeMetricSourceDown
        expr: krake_metric_source_up == 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "A source of the site's metrics fails"}
      - alert: KrakeApplicationDown
        expr: max by (namespace, application) (krake_application_health{health="down"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "An application is down"}
      - alert: KrakeApplicationAtRisk
        expr: >
          max by (namespace, application)
            (krake_application_health{health!="down", urgency="critical"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "An application has lost its site or its data"}
      - alert: KrakeApplicationDegraded
        expr: max by (namespace, application) (krake_application_health{urgency!="critical"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "An application is degraded, or its state is unknown"}
      - alert: KrakeStandbyNotCurrent
        expr: krake_standby_current == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "An application's standby is not current"}
      - alert: KrakeStandbyTooOld
        expr: krake_standby_age_seconds > krake_standby_max_loss_seconds
        labels: {severity: critical}
        annotations: {summary: "An application's standby is older than its maxLoss"}
      - alert: KrakeCertificateEndsSoon
        expr: >
          krake_gateway_certificate_end_timestamp_seconds - time() < clamp_max(
            (krake_gateway_certificate_end_timestamp_seconds
              - krake_gateway_certificate_start_timestamp_seconds) / 4, 30 * 86400)
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "A gateway's certificate expires soon"}
      - alert: KrakeApplicationErrors
        expr: >
          sum by (namespace, app) (rate(krake_gateway_app_errors_total[5m]))
            / sum by (namespace, app) (rate(krake_gateway_app_requests_total[5m])
              or rate(krake_gateway_app_connections_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Gateways cannot serve an application"}
      - alert: KrakeClockAhead
        expr: krake_clock_correction_seconds > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The node's clock is ahead of the others"}
      - alert: KrakeClockBehind
        expr: krake_stamps_ahead_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The node's clock is behind the catalog's time"}
      - alert: KrakeBackupOld
        # A backup has the whole catalog, so that of any one node is enough.
        expr: time() - max(krake_backup_last_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "No node has taken a backup for two days"}
