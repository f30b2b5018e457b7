argument_specs:
  main:
    short_description: Run one proxy on this host
    options:
      proxy_zone:
        description: Internal. DNS domain of the endpoints, from neon_zone.
        type: str
      proxy_listen_address:
        description: Listen address for clients. The default means all addresses of IPv4 and IPv6, and 0.0.0.0 only those of IPv4.
        type: str
        default: "*"
      proxy_http_listen_address:
        description: Listen address for metrics. Defaults to the mesh address, or proxy_listen_address without a mesh, where the default then means only IPv4.
        type: str
      proxy_pg_port:
        description: Port for Postgres clients.
        type: int
        default: 5432
      proxy_https_port:
        description: Port of /api/v2 and of SQL over HTTP and WebSocket. The serverless driver expects 443.
        type: int
        default: 443
      proxy_http_port:
        description: Port of /metrics and /status.
        type: int
        default: 7001
      proxy_control_planes:
        description: URLs of the control planes. Defaults to all in the inventory.
        type: list
        elements: str
      proxy_floating_address:
        description: An unused IPv4 address in the proxies' subnet, which one ready proxy holds. Empty means none.
        type: str
        default: ""
      proxy_load_balancers:
        description: Addresses or networks of load balancers. Their connections must begin with a PROXY protocol header.
        type: list
        elements: str
        default: []
      proxy_extra_args:
        description: Additional command-line flags, such as rate limits.
        type: list
        elements: str
        default: []
      proxy_program:
        description: Internal. Path of proxy.
        type: path
