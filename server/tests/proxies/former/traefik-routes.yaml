http:
  middlewares:
    peerlimit:
      forwardAuth:
        address: http://127.0.0.1:8080/forward_auth/web/remote_address/remote_address,path
        trustForwardHeader: false
  routers:
    app:
      rule: PathPrefix(`/`)
      middlewares: [peerlimit]
      service: app
  services:
    app:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:3000
