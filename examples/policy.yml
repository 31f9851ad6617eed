# Network policy: a shared reverse proxy, a database for one service, and a container that may reach the internet but not
# the LAN. It needs Docker Engine 28 and Compose 2.27.1, or later versions. See docs/policy.md.
networks:
  front:
    driver: isthmus:latest
    driver_opts:
      allow_from: proxy:80 # the default: containers accept only HTTP from the proxy
    ipam:
      driver: isthmus:latest
      config:
        - subnet: 10.48.0.0/24

services:
  proxy:
    image: caddy
    command: caddy reverse-proxy --from :80 --to wiki:80
    ports: ["8080:80"]
    networks:
      front:
        driver_opts:
          allow_from: any:80 # clients of a published port need an entry
          allow_to: wiki:80

  wiki:
    image: mediawiki
    networks:
      front:
        driver_opts:
          allow_to: db:5432

  db:
    image: postgres
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD:?choose a password}
    networks:
      front:
        driver_opts:
          allow_from: wiki:5432
          allow_to: none

  feeds:
    image: freshrss/freshrss
    networks:
      front:
        driver_opts:
          allow_to: internet
