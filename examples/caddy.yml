# Caddy in front of a web server on several hosts. Run the same file on each host; see docs/reverse-proxy.md.
# If you add a database, run it on only one host; see docs/compose.md.
name: caddy

services:
  proxy:
    image: lucaslorentz/caddy-docker-proxy:2.13
    restart: always
    command:
      - docker-proxy
      - --docker-sockets=tcp://127.0.0.12:7954
      # Caddy removes all routes if a poll fails, as it does while the plugin is stopped. Events still update the routes.
      - --polling-interval=87600h
    ports: ["80:80"]
    networks: [app]

  web:
    image: nginx:alpine
    restart: always
    networks: [app]
    labels:
      - caddy=http://www.example.com
      - caddy.reverse_proxy={{upstreams 80}}
    # A new backend gets requests only after it is healthy.
    healthcheck:
      test: wget -qO /dev/null http://127.0.0.1/
      interval: 2s
    # A stopping backend continues to serve for 5 s, while the proxies on all hosts remove it.
    stop_signal: SIGTERM
    command:
      - sh
      - -c
      - |
        trap 'sleep 5; nginx -s quit; wait' TERM
        nginx -g 'daemon off;' &
        wait

networks:
  app:
    driver: ${DRIVER:-isthmus:latest}
    # The service "proxy" may read the labels that start with "caddy".
    driver_opts: {labels.proxy: caddy}
    ipam:
      driver: ${DRIVER:-isthmus:latest}
      config:
        - subnet: 10.49.0.0/24
