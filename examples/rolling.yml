# A proxy and a web server that can be replaced without a failed request; see docs/services.md. It needs Compose 2.23.1 or
# later. If you add a database, run it on only one host; see docs/compose.md.
#
# Start the project on at least two hosts. Each serves the site on port 8080:
#   docker compose -f rolling.yml up -d --wait
# After you change the image of web, run this command on one host after another:
#   docker compose -f rolling.yml up -d --wait --no-deps --force-recreate web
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
