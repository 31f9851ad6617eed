# The same file runs on each host. HOST is the host's number.
services:
  web:
    image: lab/box
    command: [box, serve]
    stop_grace_period: 0s
    networks:
      app:
        ipv4_address: 10.${SUBNET}.0.${ADDRESS}
        aliases: ["web${HOST}"]

networks:
  app:
    driver: ${DRIVER}
    driver_opts:
      mode: ${MODE}
      everywhere: ${EVERYWHERE}
      mtu: ${MTU:-1400}
    enable_ipv6: ${IPV6}
    ipam:
      driver: ${IPAM}
      config:
        - subnet: 10.${SUBNET}.0.0/24
