# Traefik in front of a web server on several hosts. Run the same file on each host; see docs/reverse-proxy.md.
# If you add a database, run it on only one host; see docs/compose.md.
name: traefik

services:
  proxy:
    image: traefik:v3.7
    restart: always
    command:
      - --entryPoints.http.address=:80
      - --providers.docker.endpoint=tcp://127.0.0.12:7954
      - --providers.docker.exposedByDefault=false
    ports: ["80:80"]
    networks: [app]

  web:
    image: nginx:alpine
    restart: always
    networks: [app]
    labels:
      - traefik.enable=true
      - traefik.http.routers.web.rule=Host(`www.example.com`)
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
    # The service "proxy" may read the labels that start with "traefik".
    driver_opts: {labels.proxy: traefik}
    ipam:
      driver: ${DRIVER:-isthmus:latest}
      config:
        - subnet: 10.49.0.0/24
