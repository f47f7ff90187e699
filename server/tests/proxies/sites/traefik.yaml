http:
  middlewares:
    security: { headers: { contentTypeNosniff: true } }
    login: { forwardAuth: { address: "http://127.0.0.1:3000/password" } }
    strip: { stripPrefix: { prefixes: [/api, /old] } }
  routers:
    api: { rule: "PathPrefix(`/api/`) || PathPrefix(`/old/`)", middlewares: [strip], service: app }
    admin: { rule: "PathPrefix(`/admin/`)", middlewares: [login], service: app }
    fallback: { rule: "!PathPrefix(`/hidden/`)", priority: 1, service: app }
  services:
    app: { loadBalancer: { servers: [url: "http://127.0.0.1:3000"] } }
