# Network policy: a reverse proxy for two sites, a database for one of them, and a container that may reach the internet but
# not the LAN. It needs Docker Engine 28 and Compose 2.27.1, or later versions. See docs/policy.md.
networks:
  front:
    driver: isthmus:latest
    driver_opts: # the default closes a container that has no list, or whose list was lost
      allow_from: none
      allow_to: none
    ipam:
      driver: isthmus:latest
      config:
        - subnet: 10.48.0.0/24

configs:
  caddy:
    content: |
      :80 {
        reverse_proxy wiki:80
      }
      :81 {
        reverse_proxy feeds:80
      }

services:
  proxy:
    image: caddy
    configs: [{source: caddy, target: /etc/caddy/Caddyfile}]
    ports: ["8080:80", "8081:81"]
    networks:
      front:
        driver_opts:
          allow_from: any:80-81 # clients of a published port need an entry
          allow_to: wiki:80 feeds:80

  wiki:
    image: mediawiki
    networks:
      front:
        driver_opts:
          allow_from: proxy:80
          allow_to: db:3306

  db:
    image: mariadb
    environment:
      MARIADB_ROOT_PASSWORD: ${DB_PASSWORD:?choose a password}
    networks:
      front:
        driver_opts:
          allow_from: wiki:3306

  feeds:
    image: freshrss/freshrss
    networks:
      front:
        driver_opts:
          allow_from: proxy:80
          allow_to: internet
