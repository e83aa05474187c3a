# Prometheus alerts for Waxseal. Waxseal decides what is a problem, so these rules only pass on its
# findings, and cover the failures that keep it from reporting any.
groups:
  - name: waxseal
    rules:
      - alert: WaxsealBroken
        expr: max by (job, code) (waxseal_findings{severity="critical"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Waxseal reports {{ $labels.code }}"
          description: Run waxseal doctor on a manager to see the cause and the fix.

      - alert: WaxsealNeedsAttention
        expr: max by (job, code) (waxseal_findings{severity="warning"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Waxseal reports {{ $labels.code }}"
          description: Run waxseal doctor on a manager to see the cause and the fix.

      - alert: WaxsealDaemonDown
        expr: up{job=~"waxseal.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The Waxseal daemon at {{ $labels.instance }} isn't responding"
          description: Run systemctl status waxseal on that host.

      # Only managers report on the cluster, so without one, the other alerts would clear.
      - alert: WaxsealNoManager
        expr: count by (job) (up{job=~"waxseal.*"}) unless on (job) (swarm_node_manager == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No Waxseal manager is running
          description: Start the managers, and unlock any that are locked.

      - alert: WaxsealNotMonitored
        expr: absent(up{job=~"waxseal.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has no Waxseal targets
          description: Add the nodes to a job whose name starts with "waxseal".
