# Scrapes the nodes of tidings, and loads the alert rules. docs/operations/monitoring.md explains both.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # The rule TidingsNodeDown needs this name. Service instances belong into another job.
  - job_name: tidings
    # If the nodes have http.token, put the output of `tidings credential create prometheus --role metrics` in this file:
    # authorization: {credentials_file: /run/secrets/tidings-token}
    static_configs:
      - targets: ["127.0.0.1:7270"]
