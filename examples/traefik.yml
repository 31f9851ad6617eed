# Traefik in front of a web server on several hosts. Run the same file on each host; see docs/reverse-proxy.md.
# If you add a database, run it on only one host; see docs/compose.md.
name: traefik

services:
  proxy:
    image: traefik:v3.7
    restart: always
    command:
      - --entryPoints.http.address=:80
      - --providers.file.filename=/etc/traefik/routes.yml
    ports: ["80:80"]
    networks: [app]
    # Each request uses a source port, which would otherwise be unavailable for a minute afterwards.
    sysctls: {net.ipv4.tcp_tw_reuse: 1}
    configs:
      - {source: routes, target: /etc/traefik/routes.yml}

  web:
    image: nginx:alpine
    restart: always
    networks: [app]
    # A new backend gets connections only after it is healthy.
    healthcheck:
      test: wget -qO /dev/null http://127.0.0.1/
      interval: 2s
    # A stopping backend continues to serve for 3 s, while the clients on all hosts remove it.
    stop_signal: SIGTERM
    command:
      - sh
      - -c
      - |
        trap 'sleep 3; nginx -s quit; wait' TERM
        nginx -g 'daemon off;' &
        wait

configs:
  routes:
    content: |
      http:
        routers:
          web:
            rule: Host(`www.example.com`)
            service: web
        services:
          web:
            loadBalancer:
              serversTransport: no-reuse
              servers:
                - url: http://10.49.0.200:80 # vip.web
        serversTransports:
          # isthmus selects a backend for each connection, so each request needs its own connection.
          no-reuse:
            maxIdleConnsPerHost: -1

networks:
  app:
    driver: ${DRIVER:-isthmus:latest}
    driver_opts: {vip.web: 10.49.0.200}
    ipam:
      driver: ${DRIVER:-isthmus:latest}
      config:
        - subnet: 10.49.0.0/24
