# Alert rules for Bellwether.
#
# Every controller serves the metrics of the whole cluster, so each expression removes the copies with
# `max by (cluster, ...)`. Clusters in one Prometheus need different names.
groups:
  - name: bellwether
    rules:
      - alert: BellwetherControllerScrapeFailed
        expr: up{job=~"bellwether.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          description: "Check the controller, and whether the token has expired."
      - alert: BellwetherClusterUnreachable
        expr: max by (job) (up{job=~"bellwether.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape any controller of {{ $labels.job }}"
          description: "All controllers are down, or the token has expired. No other alert of that cluster can fire."
      - alert: BellwetherNoQuorum
        expr: count by (cluster) (bellwether_controller_info) unless max by (cluster) (bellwether_cluster_has_quorum)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no quorum"
          description: "No VM fails over. Restore a majority of the controllers."
      - alert: BellwetherControllerUnreachable
        expr: max by (cluster, controller) (bellwether_controller_reachable) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Controller {{ $labels.controller }} does not answer the leader"
          description: "Check its host, its network and its bellwether-controller service."
      - alert: BellwetherFrequentElections
        expr: max by (cluster) (changes(bellwether_controller_term[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} keeps electing leaders"
          description: "Check the controllers' network and the latency of their disks."
      - alert: BellwetherCertificateExpiring
        expr: max by (cluster) (bellwether_certificates_expiring) > 0
        labels: {severity: warning}
        annotations:
          summary: "Certificates of cluster {{ $labels.cluster }} expire within 90 days"
          description: "`bell cluster validate` names them; see `bellwether-controller renew --help`."
      - alert: BellwetherSuppliedCertificateExpiring
        expr: max by (cluster, kind, name) (bellwether_supplied_certificate_expiring) == 1
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} certificate of {{ $labels.name }} in cluster {{ $labels.cluster }} expires"
          description: "`bell cluster validate` says when, and how to replace it."
      - alert: BellwetherFailoverSuspended
        expr: >-
          max by (cluster) (bellwether_cluster_failover_suspended) == 1
          or max by (cluster) (bellwether_vms_failover_suspended) > 0
        labels: {severity: warning}
        annotations:
          summary: "Failover is suspended in cluster {{ $labels.cluster }}"
          description: "`bell cluster status` shows for which VMs and until when; `bell cluster ha on` ends it."
      - alert: BellwetherNodeDown
        expr: >-
          max by (cluster, node) (bellwether_node_up) == 0
          unless (max by (cluster, node) (bellwether_node_cordoned) == 1
            and max by (cluster, node) (bellwether_node_vms) == 0)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node }} is down"
          description: "Check its power, its network and its bellwether-agent service."
      - alert: BellwetherNodeQuarantined
        expr: max by (cluster, node) (bellwether_node_quarantined) == 1
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is quarantined"
          description: "Find out why it was lost so often, then run `bell node unquarantine`."
      - alert: BellwetherNodeMemoryLow
        expr: max by (cluster, node) (bellwether_node_memory_available_bytes / bellwether_node_memory_bytes) < 0.03
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is short of memory"
          description: "Migrate VMs away, or raise memory_reserve_mib in its agent.toml."
      - alert: BellwetherVmDown
        expr: max by (cluster, vm) (bellwether_vm_down) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "VM {{ $labels.vm }} should be running but is not"
          description: "`bell explain vm` says why."
      - alert: BellwetherVmUnknown
        expr: max by (cluster, vm) (bellwether_vm_state{state="unknown"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The state of VM {{ $labels.vm }} is unknown"
          description: "Its node is unreachable, and the VM has not failed over. See `bell explain vm`."
      - alert: BellwetherFailoverImpossible
        expr: count by (cluster) (max by (cluster, vm) (bellwether_vm_failover_ready) == 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} VMs of cluster {{ $labels.cluster }} would not fail over"
          description: "`bell protection` says why."
      - alert: BellwetherStandbyMissing
        expr: count by (cluster) (max by (cluster, vm) (bellwether_vm_standby_ready) == 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} fault-tolerant VMs of cluster {{ $labels.cluster }} have no ready standby"
          description: "`bell protection` says why."
      - alert: BellwetherRestoreImpossible
        expr: count by (cluster) (max by (cluster, vm) (bellwether_vm_backup_ready) == 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} VMs of cluster {{ $labels.cluster }} would not be restorable from a backup"
          description: "`bell protection` says why."
      - alert: BellwetherRecoveryImpossible
        expr: count by (cluster) (max by (cluster, vm) (bellwether_vm_replica_ready) == 0)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} VMs of cluster {{ $labels.cluster }} would not start at the recovery site"
          description: "`bell protection` says why."
      - alert: BellwetherFailover
        expr: time() - max by (cluster) (bellwether_last_failover_timestamp_seconds) < 600
        labels: {severity: info}
        annotations:
          summary: "VMs of cluster {{ $labels.cluster }} have failed over"
          description: "See `bell task list --all`."
      - alert: BellwetherMigrationsFailing
        expr: max by (cluster) (increase(bellwether_migrations_total{outcome="failed"}[30m])) > 2
        labels: {severity: warning}
        annotations:
          summary: "Migrations fail in cluster {{ $labels.cluster }}"
          description: "See `bell task list --all`."
      - alert: BellwetherStorageLow
        expr: max by (cluster, storage) (bellwether_storage_low) == 1
        labels: {severity: warning}
        annotations:
          summary: "Storage {{ $labels.storage }} is nearly full"
          description: "Enlarge it, or delete disks, images or checkpoints that are not needed."
      - alert: BellwetherCephUnavailable
        expr: min by (cluster) (bellwether_ceph_available) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Ceph cannot be written"
          description: "VMs on it are stalled. See `bell storage ceph status`."
      - alert: BellwetherCephAtRisk
        expr: min by (cluster) (bellwether_ceph_redundant) == 0 or max by (cluster) (bellwether_ceph_problems) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Ceph has a problem, or would not survive the failure of a host"
          description: "See `bell storage ceph status`."
      - alert: BellwetherLunUnavailable
        expr: min by (cluster, storage) (bellwether_lun_available) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node serves the LUN of storage {{ $labels.storage }}"
          description: "VMs on it are stalled. See `bell storage show {{ $labels.storage }}`."
      - alert: BellwetherLunAtRisk
        expr: min by (cluster, storage) (bellwether_lun_successors) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No other node could serve the LUN of storage {{ $labels.storage }}"
          description: "See `bell storage show {{ $labels.storage }}`."
      - alert: BellwetherLunPathDown
        expr: max by (cluster, storage, node) (bellwether_lun_paths - bellwether_lun_paths_up) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A path from {{ $labels.node }} to the LUN of storage {{ $labels.storage }} is down"
          description: "See `bell storage show {{ $labels.storage }}`."
      - alert: BellwetherBackupFailed
        expr: max by (cluster, vm) (bellwether_vm_backup_failed) == 1
        labels: {severity: warning}
        annotations:
          summary: "The last backup of VM {{ $labels.vm }} failed"
          description: "See `bell backup status`."
      - alert: BellwetherBackupPolicyFailing
        expr: >-
          max by (cluster, policy) (bellwether_backup_policy_failed) == 1
          or max by (cluster, policy) (bellwether_backup_policy_overdue) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Backup policy {{ $labels.policy }} has failed or is overdue"
          description: "See `bell backup policy show`."
      - alert: BellwetherBackupOld
        expr: >-
          max by (cluster, vm) (bellwether_vm_backup_age_seconds) > 50 * 3600
            and max by (cluster, vm) (bellwether_vm_wanted) == 1
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of VM {{ $labels.vm }} is {{ $value | humanizeDuration }} old"
          description: "Add the VM to a backup policy. If it is backed up less than daily, raise the limit of this rule."
      - alert: BellwetherBackupDamaged
        expr: max by (cluster, repository) (bellwether_backups_damaged) > 0
        labels: {severity: critical}
        annotations:
          summary: "Repository {{ $labels.repository }} has damaged backups"
          description: "Back up the affected VMs again; see `bell backup list`."
      - alert: BellwetherSiteUnreachable
        expr: max by (cluster, site) (bellwether_site_reachable) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Site {{ $labels.site }} is unreachable from cluster {{ $labels.cluster }}"
          description: "Check the link and its controllers; see `bell site show`."
      - alert: BellwetherRpoMissed
        expr: >-
          max by (cluster, replication) (bellwether_replication_rpo_missed) == 1
          unless max by (cluster, replication) (bellwether_replication_paused) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Replication {{ $labels.replication }} misses its RPO"
          description: "`bell replication status` says why."
      - alert: BellwetherNotificationsFailing
        expr: max by (cluster, target) (bellwether_notification_failing) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Notifications to {{ $labels.target }} fail"
          description: "`bell notify list` shows the error."
