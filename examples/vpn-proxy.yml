# Adds a reverse proxy to vpn.yml. The proxy's own traffic does not use the VPN, and it reaches app through an internal network.
# See docs/vpn.md. This file needs Compose 2.23.1 or later.
#
#   docker compose -f vpn.yml -f vpn-proxy.yml up -d
services:
  app:
    ports: !reset []
    networks: [default, inner]

  proxy:
    image: nginx:alpine
    restart: always
    depends_on: [app]
    ports: ["80:80"]
    networks: [outer, inner]
    configs: [{source: proxy, target: /etc/nginx/conf.d/default.conf}]

configs:
  proxy:
    content: |
      resolver 127.0.0.11 valid=5s;
      server {
        listen 80;
        set $$app app:8080;
        proxy_set_header X-Forwarded-Host $$http_host;
        location / { proxy_pass http://$$app; }
      }

networks:
  outer:
  inner: {internal: true}
