# Prometheus alerts for Waxseal. Waxseal decides what is a problem, so these rules only pass on its
# findings, and cover the failures that keep it from reporting any.
# Replace the prefix of the runbook links with your manual's URL, because browsers block file links.
groups:
  - name: waxseal
    rules:
      # Each object gets its own alert. Older daemons report only waxseal_findings.
      - alert: WaxsealBroken
        expr: |
          max by (job, code, kind, id) (waxseal_object_findings{severity="critical"})
          or on (job, code) max by (job, code) (waxseal_findings{severity="critical"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Waxseal reports {{ $labels.code }} {{ with $labels.id }}for {{ $labels.kind }} {{ . }}{{ end }}"
          description: Run waxseal doctor on a manager to see the cause and the fix.
          runbook_url: "file:///usr/share/doc/waxseal/docs/reference/findings.md#{{ $labels.code }}"

      - alert: WaxsealNeedsAttention
        expr: |
          max by (job, code, kind, id) (waxseal_object_findings{severity="warning"})
          or on (job, code) max by (job, code) (waxseal_findings{severity="warning"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Waxseal reports {{ $labels.code }} {{ with $labels.id }}for {{ $labels.kind }} {{ . }}{{ end }}"
          description: Run waxseal doctor on a manager to see the cause and the fix.
          runbook_url: "file:///usr/share/doc/waxseal/docs/reference/findings.md#{{ $labels.code }}"

      - alert: WaxsealDaemonDown
        expr: up{job=~"waxseal.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The Waxseal daemon at {{ $labels.instance }} isn't responding"
          description: Run systemctl status waxseal on that host.
          runbook_url: "file:///usr/share/doc/waxseal/docs/reference/findings.md#node_down"

      # Only managers report on the cluster, so without one, the other alerts would clear.
      - alert: WaxsealNoManager
        expr: count by (job) (up{job=~"waxseal.*"}) unless on (job) (swarm_node_manager == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No Waxseal manager is running
          description: Start the managers, and unlock any that are locked.
          runbook_url: "file:///usr/share/doc/waxseal/docs/reference/findings.md#manager_locked"

      - alert: WaxsealNotMonitored
        expr: absent(up{job=~"waxseal.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has no Waxseal targets
          description: Add the nodes to a job whose name starts with "waxseal".
          runbook_url: "file:///usr/share/doc/waxseal/docs/reference/findings.md#metrics_off"
