# A proxy, two workers on each host, and a database that only the workers reach.
x-box: &box
  image: lab/box
  command: [box, serve]
  stop_grace_period: 0s

services:
  proxy:
    <<: *box
    profiles: [one]
    ports: ["8080:80"]
    networks: [front]
  worker:
    <<: *box
    deploy:
      replicas: 2
    networks: [front, back]
  db:
    <<: *box
    profiles: [two]
    healthcheck:
      test: [CMD, box, tcp, 127.0.0.1]
      interval: 1s
    networks:
      back:
        aliases: [postgres, db.shop.internal]

networks:
  front:
    name: shop-front
    driver: ${DRIVER}
    driver_opts:
      mode: ${MODE}
    attachable: true
    labels:
      com.example.team: web shop
    ipam:
      driver: ${IPAM}
      config:
        - subnet: 10.48.0.0/24
  back:
    driver: ${DRIVER}
    driver_opts:
      mode: ${MODE}
    internal: true
    ipam:
      driver: ${IPAM}
      options:
        network: shop-back
