# Scrapes every node's metrics-port. The targets match compose.yaml; replace them with your own addresses.
global:
  scrape_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: respkv
    static_configs:
      - targets: ["n1:9121", "n2:9121", "n3:9121"]
    relabel_configs:
      # Grafana merges the series that have the same `node`, so it keeps any port other than 9121.
      - source_labels: [__address__]
        regex: "(.*?)(?::9121)?"
        target_label: node

  # The --metrics-port of each archive follower, such as "10.0.0.4:9122"; see docs/standby.md.
  - job_name: respkv-standby
    static_configs:
      - targets: []
