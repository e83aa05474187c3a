# A Prometheus configuration for one Waxseal cluster. The rules and the dashboard expect the job's
# name to start with "waxseal". For several clusters, add one job for each.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - waxseal-rules.yml

scrape_configs:
  - job_name: waxseal
    # Without a quorum, a scrape can take several seconds. The timeout defaults to 10 seconds, but
    # is never longer than the interval.
    scrape_interval: 15s
    # List every node that runs the Waxseal daemon. Don't discover the targets through the cluster,
    # because they would disappear during an outage.
    static_configs:
      - targets:
          - node1.example.com:9324
          - node2.example.com:9324
          - node3.example.com:9324
