# One count for all addresses of a crawler. Add an item for each crawler to the top level of your rules,
# and append `/header:user-agent` to each mapping, also those of zones.
# Keep the case of its name. Any client can send that name, and so spend the crawler's count.

- key: user-agent
  value: "*GPTBot*"
  share_threshold: true
  rate_limit: { unit: minute, requests_per_unit: 30 }
