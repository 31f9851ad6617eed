# A proxy and a web server that can be replaced without a failed request. Run the same file on each host; see
# docs/services.md.
# If you add a database, run it on only one host; see docs/compose.md.
name: rolling

services:
  proxy:
    image: nginx:alpine
    restart: always
    ports: ["8080:80"]
    networks: [app]
    configs:
      - {source: proxy, target: /etc/nginx/conf.d/default.conf}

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
  proxy:
    content: |
      server {
        listen 80;
        location / { proxy_pass http://web; }
      }

networks:
  app:
    driver: ${DRIVER:-isthmus:latest}
    driver_opts: {vip.web: 10.48.0.200}
    ipam:
      driver: ${DRIVER:-isthmus:latest}
      config:
        - subnet: 10.48.0.0/24
