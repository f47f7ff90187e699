# Filters that read the cost of a response from server-sent events. Add them before the router.
# "Streamed responses" in server/docs/envoy.md has the other steps.
#
# Each response is charged once. Envoy takes the last cost in its events, or the field `X-Cost` if no event has a cost.
#
# - If Envoy cannot parse an event, the cost in that event is lost. Send the cost in an event without generated text,
#   end that event with a blank line, and adapt `selectors` to its fields.
# - The response must have the type `text/event-stream`.

# Envoy cannot read a compressed stream, so the client must not be able to ask for one.
- name: envoy.filters.http.header_mutation
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation
    mutations: { request_mutations: [remove: accept-encoding] }
# Reads the field X-Cost.
- name: envoy.filters.http.header_to_metadata
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.header_to_metadata.v3.Config
    response_rules:
      - header: x-cost
        on_header_present: { metadata_namespace: cost, key: tokens, type: NUMBER }
# Reads events such as `data: {"usage": {"total_tokens": 400}}`.
- name: envoy.filters.http.sse_to_metadata
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.sse_to_metadata.v3.SseToMetadata
    response_rules:
      max_event_size: 1048576 # a larger event is skipped, with its cost
      content_parser:
        name: envoy.content_parsers.json
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.content_parsers.json.v3.JsonContentParser
          rules:
            - rule:
                selectors: [key: usage, key: total_tokens]
                on_present: { metadata_namespace: cost, key: tokens, type: NUMBER }
