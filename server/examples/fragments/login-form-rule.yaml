# Replaces the item of "Logins" in server/docs/rules.md, so that only `POST` counts. Append `,method` to the mapping.
# Your service must then accept a password with no other method.
# For Envoy, add the action in login-form-action.yaml below the `generic_key` of the route.

- key: masked_remote_address
  descriptors:
    - key: path
      value: /login
      descriptors:
        - key: method
          value: POST
          rate_limit: { unit: hour, requests_per_unit: 200, window: sliding, exact: true, scope: logins }
