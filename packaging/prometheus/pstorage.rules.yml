# Alert rules for Prometheus: name this file under rule_files. The scrape job must be called pstorage.
# 'pstorage -c CLUSTER health' shows the cause and the remedy of each code; docs/admin-guide/health.md lists them.
groups:
  - name: pstorage
    rules:
      - alert: PstorageSilent
        expr: up{job="pstorage"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      # Only a master reports conditions, so these two rules stand for NO_MASTER.
      - alert: PstorageNoMaster
        expr: max by (cluster) (pstorage_mds_is_master) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no master"
      - alert: PstorageNoMetadataServer
        expr: max by (cluster) (pstorage_cs_reads_total) unless max by (cluster) (pstorage_mds_is_master)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No metadata server of cluster {{ $labels.cluster }} answers"
      - alert: PstorageHealthError
        expr: max by (cluster, code) (pstorage_cluster_health_condition{severity="error"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }}: {{ $labels.code }}"
          description: "Run 'pstorage -c {{ $labels.cluster }} health'."
      - alert: PstorageHealthWarning
        expr: max by (cluster, code) (pstorage_cluster_health_condition{severity="warning", code!~"HEALTH_UNKNOWN|MIXED_VERSIONS|HOST_IN_MAINTENANCE"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.cluster }}: {{ $labels.code }}"
          description: "Run 'pstorage -c {{ $labels.cluster }} health'."
      # These are part of planned work.
      - alert: PstorageWorkUnfinished
        expr: max by (cluster, code) (pstorage_cluster_health_condition{code=~"HEALTH_UNKNOWN|MIXED_VERSIONS|HOST_IN_MAINTENANCE"}) == 1
        for: 12h
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.cluster }}: {{ $labels.code }} for 12 hours"
      - alert: PstorageFillingUp
        expr: max by (cluster) (pstorage_cluster_physical_free_bytes / pstorage_cluster_physical_size_bytes) < 0.2
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.cluster }} is more than 80% full"
