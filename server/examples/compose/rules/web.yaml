domain: web
descriptors:
  - key: remote_address
    rate_limit: { name: client, unit: month, requests_per_unit: 5 }
