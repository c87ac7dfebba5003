# An example that scrapes one Bellwether cluster. Add a job for each further cluster; the name of every job must begin
# with `bellwether`. Relative paths start at the directory of this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - bellwether.rules.yml

scrape_configs:
  - job_name: bellwether
    scheme: https
    authorization:
      # From `bell token create prometheus --role viewer`.
      credentials_file: bellwether.token
    tls_config:
      # `ca.pem` from a controller's data directory. Leave it out if the controllers serve a public certificate.
      ca_file: bellwether-ca.pem
    static_configs:
      # All controllers, so that the metrics survive the loss of one.
      - targets: ["10.0.0.1:7443", "10.0.0.2:7443", "10.0.0.3:7443"]
